"""The arguments of `dspy.BootstrapFewShotWithRandomSearch`, as `Optimize` and `DemoConsensus` take or refuse them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import dspy

from meshnode.errors import InvalidInput
from meshnode.evaluation.options import INTEGER, Rule, check_option
from meshnode.integrations.dspy.internals import is_compiled
from meshnode.integrations.dspy.structure import named_predictors
from meshnode.optimization.teaching import DemoMix

DEFAULT_MIX = DemoMix(bootstrapped=4, labeled=16)  # DSPy's
FIXED_CANDIDATES = 3  # which DSPy tries besides `num_candidate_programs`

_COUNT = Rule(lambda given: INTEGER.fits(given) and given >= 0, "an integer of 0 or more").or_none()
#: DSPy's default, which is accepted, and the reason and remedy for any other value.
_UNSUPPORTED = {
    "max_rounds": (1, "the teacher goes on to further examples instead of retrying; leave it out"),
    "max_errors": (None, "a failed run gets the lowest score, and an outage is waited for; leave it out"),
    "stop_at_score": (None, "the race decides when to stop; leave it out, or use Optimize(target=…)"),
    "restrict": (None, "the candidates are not DSPy's; limit their number with num_candidate_programs"),
    "labeled_sample": (True, "labeled demos are chosen to be diverse, not by their position; leave it out"),
    "num_threads": (None, "the nodes use all their slots; leave it out, and set their --worker-threads"),
}


def without_unsupported(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments that are not DSPy's. Raises InvalidInput if one of DSPy's would have no effect."""
    for name, (default, remedy) in _UNSUPPORTED.items():
        if arguments.get(name, default) != default:
            raise InvalidInput(f"{name} is not supported: {remedy}")
    return {name: value for name, value in arguments.items() if name not in _UNSUPPORTED}


def refuse_others(function: str, arguments: Mapping[str, Any]) -> None:
    """Raise as `without_unsupported` does, or TypeError for an argument that DSPy lacks too."""
    unknown = without_unsupported(arguments)
    if unknown:
        name = min(unknown)
        hint = "; give it to compile()" if name in ("teacher", "valset", "testset") else ""
        raise TypeError(f"{function}() got an unexpected keyword argument {name!r}{hint}")


def mix_of(max_bootstrapped_demos: int | None, max_labeled_demos: int | None) -> DemoMix | None:
    """Return the limits, with DSPy's default for one that is missing; None if both are. Raises InvalidInput."""
    check_option("max_bootstrapped_demos", max_bootstrapped_demos, _COUNT)
    check_option("max_labeled_demos", max_labeled_demos, _COUNT)
    if max_bootstrapped_demos is None and max_labeled_demos is None:
        return None
    bootstrapped = DEFAULT_MIX.bootstrapped if max_bootstrapped_demos is None else int(max_bootstrapped_demos)
    labeled = DEFAULT_MIX.labeled if max_labeled_demos is None else int(max_labeled_demos)
    if not (bootstrapped or labeled):
        raise InvalidInput("max_bootstrapped_demos and max_labeled_demos allow no demo; raise one of them")
    return DemoMix(bootstrapped, labeled)


def candidates_of(num_candidate_programs: int | None) -> int | None:
    """Return how many programs DSPy would score, if the argument is given. Raises InvalidInput."""
    check_option("num_candidate_programs", num_candidate_programs, _COUNT)
    return None if num_candidate_programs is None else int(num_candidate_programs) + FIXED_CANDIDATES


class ScriptTeacher(NamedTuple):
    """A copy of the program that makes the demos. settings: its `dspy.context`.

    keeps_demos: it runs with its own demos, instead of labeled examples.
    """

    module: Any
    settings: Mapping[str, Any]
    keeps_demos: bool


def teacher_of(student: Any, teacher: Any, settings: Any, mix: DemoMix | None) -> ScriptTeacher | None:
    """Combine `teacher` and `teacher_settings`; None if neither is given. Raises InvalidInput."""
    if teacher is None and not settings:
        return None
    settings = settings or {}
    if not isinstance(settings, Mapping) or not isinstance(settings.get("lm"), dspy.BaseLM | None):
        raise InvalidInput("teacher_settings takes DSPy's settings, such as dict(lm=dspy.LM('openai/gpt-4o'))")
    if mix is not None and not mix.bootstrapped:
        raise InvalidInput("a teacher writes demos, but max_bootstrapped_demos allows none; leave one of them out")
    settings = {name: value for name, value in settings.items() if name != "lm" or value is not None}
    if teacher is None:
        module = student.deepcopy()
        if "lm" in settings:  # a predictor's own model would override it
            for predictor in named_predictors(module).values():
                predictor.lm = None
        return ScriptTeacher(module, settings, keeps_demos=False)
    if not isinstance(teacher, dspy.Module):
        raise InvalidInput("teacher takes a program; for a model, give the optimizer teacher_settings=dict(lm=…)")
    if _fields_of(teacher) != _fields_of(student):
        raise InvalidInput("the teacher's predictors differ from the student's; give both the same names and fields")
    if "lm" in settings and all(one.lm and one.lm.model != settings["lm"].model for one in teacher.predictors()):
        raise InvalidInput("the teacher has its own model, and teacher_settings gives another; leave one of them out")
    keeps_demos = is_compiled(teacher) or any(one.demos for one in teacher.predictors())
    return ScriptTeacher(teacher.deepcopy(), settings, keeps_demos)


def _fields_of(module: Any) -> dict[str, set[str]]:
    return {name: set(one.signature.fields) for name, one in module.named_predictors()}
