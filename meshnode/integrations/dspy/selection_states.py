"""Turns a script's student and teacher into the states that the nodes of a selection run.

A node builds the app's program, and applies a state to it. So the model of a `dspy.context` is written into each
predictor's state. Whatever a state cannot hold is refused for a teacher. For the student it is a warning, because
released scripts must keep working.
"""

from __future__ import annotations

from typing import Any

import dspy

from meshnode.core.run_warnings import warn
from meshnode.errors import InvalidInput
from meshnode.integrations.dspy import settings
from meshnode.integrations.dspy.codec import NotSerializable
from meshnode.integrations.dspy.compiled_state import state_of
from meshnode.integrations.dspy.default_lm import default_model, is_same_model
from meshnode.integrations.dspy.lm_serialization import describe, from_saved
from meshnode.integrations.dspy.proxy import link_of, local
from meshnode.integrations.dspy.search_arguments import ScriptTeacher
from meshnode.integrations.dspy.structure import held_models, named_predictors
from meshnode.integrations.dspy.worker import models_of
from meshnode.programs.app import App

USE_OPTIMIZE = "use meshnode.dspy.Optimize"


class SelectionStates:
    """The states for one remote program. Methods raise InvalidInput."""

    def __init__(self, app: App, name: str, student: Any) -> None:
        self._name = name
        self._student = student
        self._link = link_of(student)
        self._default = default_model(app)
        self._known = list(held_models(self._link.built(name)))
        if self._default is not None:  # otherwise `@app.lm` may raise here, as it does without the nodes' API key
            self._known = [*models_of(app), *self._known, self._default]

    def of_student(self) -> bytes:
        """Return the state whose demos are scored, and warn of what it lacks."""
        module = self._student.deepcopy()
        unknown = self._set_models(module, dspy.settings.lm)
        if unknown:
            warn(f"the demos are scored on the app's model, because {_unavailable(unknown)}")
        changed = self._link.changed_attributes(self._name, self._student)
        if changed:
            warn(f"the nodes do not see your change of {changed}; make it in the app, or {USE_OPTIMIZE}")
        unsent = ", ".join(settings.changed_names())
        if unsent:
            warn(
                f"the nodes do not get your DSPy settings ({unsent}); unless the app's module configures them too, "
                f"{USE_OPTIMIZE}"
            )
        return state_of(module)

    def of_teacher(self, teacher: ScriptTeacher) -> bytes:
        """Return the state whose runs become demos."""
        unsent = teacher.settings.keys() - {"lm"}
        if unsent:
            raise InvalidInput(
                f"teacher_settings cannot send {min(unsent)!r} to the nodes; leave it out, or {USE_OPTIMIZE}"
            )
        module = local(teacher.module)
        is_same_class = type(module) is type(self._link.built(self._name))
        if not is_same_class or self._link.changed_attributes(self._name, module):
            raise InvalidInput(
                f"on the nodes, a teacher can differ from the app's {self._name!r} only in its demos, instructions and "
                f"models; {USE_OPTIMIZE}"
            )
        unknown = self._set_models(module, teacher.settings.get("lm", dspy.settings.lm))
        if unknown:
            raise InvalidInput(f"the teacher cannot run, because {_unavailable(unknown)}")
        return state_of(module)

    def _set_models(self, module: Any, configured: Any) -> str:
        """Give each predictor the model that it calls here, as the nodes know it. Return the name of one they lack."""
        unknown = ""
        built = named_predictors(self._link.built(self._name))
        for name, predictor in named_predictors(module).items():
            lm = predictor.lm or configured
            predictor.lm = None
            if lm is None or is_same_model(lm, getattr(built.get(name), "lm", None) or self._default):
                continue
            try:
                describe(lm)
                predictor.lm = from_saved(lm.dump_state(), self._known)
            except NotSerializable, InvalidInput:
                unknown = lm.model
        return unknown


def _unavailable(model: str) -> str:
    return f"the nodes cannot call {model} as you have set it; add it to the mesh or to @app.lm, or {USE_OPTIMIZE}"
