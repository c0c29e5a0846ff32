"""Runs a DSPy program on a node and returns its prediction, trace, usage and LM history.

A remote call is a task with the single input `CALL`, and its reply has the single key `REPLY`; see `forward`. Any other
task is an evaluation example: the inputs are selected from its fields, and the reply holds the prediction's fields.

`with_state` validates a state and applies it to a variant that the worker caches. Each call runs on a copy, so its
changes cannot leak into other calls; they are reported to the caller.
"""

from __future__ import annotations

import copy
import inspect
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

import dspy

from meshnode import account
from meshnode.core.run_warnings import RunWarnings, warn
from meshnode.core.serialization import unpack
from meshnode.core.user_types import allow_types_from
from meshnode.errors import InvalidInput, UnknownMethod
from meshnode.evaluation.table_export import plain
from meshnode.integrations.dspy import demos, internals, program_attributes, state
from meshnode.integrations.dspy.cache_setup import share_in_worker
from meshnode.integrations.dspy.callback_events import EventRecorder
from meshnode.integrations.dspy.codec import NotSerializable, decode
from meshnode.integrations.dspy.compact_predictor import CompactPredict, fixed_formats
from meshnode.integrations.dspy.label_types import choices_of, floats_of, without_text_form
from meshnode.integrations.dspy.lm_serialization import (
    SAVED_NAME,
    as_models,
    check_sampling,
    make,
    make_adapter,
    saved_for_dspy,
    without_connection,
)
from meshnode.integrations.dspy.nearest import take_retrieval, with_nearest
from meshnode.integrations.dspy.predictions import run_example, stored_prediction
from meshnode.integrations.dspy.predictor_inputs import convert_predictor_inputs
from meshnode.integrations.dspy.program_types import PRIVILEGED, ProgramTypes, TypedExample
from meshnode.integrations.dspy.recording import (
    FailureCallback,
    MetricsUsageTracker,
    Recording,
    _callbacks_with,
    _recorded,
)
from meshnode.integrations.dspy.settings import read as read_settings
from meshnode.integrations.dspy.structure import classes_of, held_models, named_predictors
from meshnode.integrations.dspy.typed_values import is_text
from meshnode.integrations.dspy_patches import hooks, table
from meshnode.integrations.dspy_patches.metering import why_unmetered
from meshnode.integrations.dspy_patches.requests import OBSERVER_SETTING, redirected
from meshnode.integrations.dspy_patches.upstream import is_mesh_model
from meshnode.integrations.dspy_provider import PREFIX, SETTING, metering_node
from meshnode.optimization.reflective import INSTRUCTIONS_HERE, RECORDS_HERE, Messages
from meshnode.programs.adapters import Predictor, is_worker_process
from meshnode.programs.app import App
from meshnode.programs.dspy_state import predictors_in
from meshnode.programs.isolation.program_copies import Built, register_copied_classes
from meshnode.programs.nearest_demos import NearestIndex
from meshnode.programs.prompt_format import unwrapped
from meshnode.programs.script_state import Snapshot, require_same
from meshnode.programs.tasks.observation import current_observer, current_options, fact
from meshnode.programs.tasks.ownership import current_owner

CALL = "mesh.dspy.call"
REPLY = "mesh.dspy.reply"
_CALL = {"args", "kwargs", "lm", "adapter", "async", "settings"}
#: Caller-owned attributes; user-defined DSPy settings; record callbacks; the state of a job's script.
_OPTIONAL_KEYS = {"held", "own", "events", "snapshots"}


register_copied_classes(demos.BootstrappedProgram)


class ServedProgram:
    """Wraps a built `dspy.Module` for a worker: `(inputs) -> dict`, or an awaitable for `acall`."""

    def __init__(
        self,
        module: Any,
        models: list[Any],
        metrics: Mapping[str, Callable[..., Any]] = {},
        *,
        package: str = "",
        keeps: str = "nothing",
        check: Callable[[Snapshot], None] = lambda _: None,
    ) -> None:
        for predictor in named_predictors(module).values():
            if predictor.lm is not None:
                predictor.lm = predictor.lm.copy()
        if is_worker_process():  # elsewhere the caller shares these objects, and their history
            for lm in held_models(module):
                _recorded(lm)
        for predictor in named_predictors(module).values():
            _recorded(predictor.lm)
        convert_predictor_inputs()
        self._models = models
        self._metrics = metrics
        self._keeps = keeps
        self._check = check
        self._state_warnings: tuple[str, ...] = ()  # repeated by every task, because a built state serves many runs
        self._nearest: NearestIndex | None = None
        self._has_state_demos = False
        self._take(Built(module, package=package))

    def _take(self, built: Built) -> None:
        self._built = built
        self._module = built.program  # only inspected, unless the worker's calls share one instance
        self._classes = classes_of(self._module)
        self._types = ProgramTypes(self._module, self._classes)

    def with_state(self, data: bytes) -> Callable[[Mapping[str, Any]], Any]:
        """Return a copy with this state applied. Raises InvalidInput or AppError."""
        data, retrieval = take_retrieval(data, self._module)
        data, shown, wanted = demos.take(data)

        def change(module: Any) -> None:
            try:
                state.apply(data, module, self._classes, self._known_models())
            except NotSerializable as error:
                raise InvalidInput(f"cannot apply the state: {error} is not available here") from None
            for predictor in named_predictors(module).values():
                if predictor.lm is not None:
                    predictor.lm = _recorded(predictor.lm)
            if shown is not None:
                demos.show(module, shown, self._classes)

        served = copy.copy(self)
        served._nearest = None if retrieval is None else NearestIndex(retrieval)
        with RunWarnings().as_current() as warnings:
            served._take(self._built.variant(change, dspy.Module))
        served._state_warnings = tuple(warnings)
        has_saved_demos = b'"demos"' in data and any(one.demos for one in served._module.predictors())
        served._has_state_demos = bool(retrieval or shown or has_saved_demos)
        if wanted is None:
            return served
        whole = demos.BootstrappedProgram(served._module, wanted, self._metrics, served._types, served._minimal_context)
        attempts = served._built.around(whole)
        return lambda inputs: attempts.fresh()(inputs)

    def budget_gaps(self) -> list[str]:
        """Return the models of this program that no budget can limit, each with the reason."""
        if metering_node() is None:
            models = [lm for lm in self._known_models() if not is_mesh_model(lm) and isinstance(lm, dspy.LM)]
            return [f"{lm.model}: it cannot be metered in this process; use a mesh model" for lm in models]
        return [gap for lm in self._known_models() if (gap := why_unmetered(lm))]

    @staticmethod
    def find_reflection_prompt() -> Messages | None:
        """Return the prompt of GEPA's default proposer, with placeholders. DSPy 3.4 has none of its own."""
        if (kind := internals.built_in_proposer()) is object or not hooks.works(table.GEPA_PROMPT):
            return None
        [as_messages], proposer = hooks.use(table.GEPA_PROMPT), kind()
        inputs = {"current_instruction": INSTRUCTIONS_HERE, "examples_with_feedback": RECORDS_HERE}
        return list(as_messages(proposer.adapter.format(proposer.propose.signature, [], inputs)))

    def find_instructions(self) -> str | dict[str, str]:
        """Return the instructions that an optimizer may rewrite."""
        return state.instructions_of(self._module)

    def find_inputs(self) -> list[str]:
        """Return the fields of an example that the program takes."""
        return list(self._types.takes)

    def find_outputs(self) -> list[str] | None:
        """Return the outputs of one of DSPy's own modules, or None if only a prediction can show them."""
        module = self._module
        while type(module) in (dspy.BestOfN, dspy.Refine):
            module = module.module
        if type(module) in (dspy.ChainOfThought, dspy.MultiChainComparison):
            module = module.predict
        is_known = type(module) in (dspy.Predict, CompactPredict, dspy.ReAct, dspy.RLM)
        return list(module.signature.output_fields) if is_known else None

    def find_demos(self) -> list[Any]:
        """Return the demos that the program was built with, as JSON values."""
        return [plain(dict(demo)) for one in named_predictors(self._module).values() for demo in one.demos]

    def find_saved_state(self) -> dict[str, Any] | None:
        """Return what the program's `save` would write, without its models' connections."""
        try:
            saved = unwrapped(plain(self._module.dump_state()))
        except Exception:  # a program's own `dump_state` may raise anything
            return None
        predictors = named_predictors(self._module)
        for name, part in predictors_in(saved).items():
            if part.get("lm"):
                part["lm"] = without_connection(part["lm"])
                if name in predictors and (model := getattr(predictors[name].lm, SAVED_NAME, None)):
                    part["lm"]["model"] = model
        return {**saved, "metadata": {"dependency_versions": {"dspy": dspy.__version__}}}

    def find_saved_models(self, model: str) -> dict[str, dict[str, Any]]:
        """Return the LM that each predictor calls if its requests go to this mesh model; none for an empty name."""
        default, predictors = self._default_model(), named_predictors(self._module) if model else {}
        return {name: saved_for_dspy(redirected(one.lm or default, model)) for name, one in predictors.items()}

    def find_predictors(self) -> list[Predictor]:
        """Describe the predictors, for the checks and estimates that precede an optimization."""
        default = self._default_model()
        fixed = fixed_formats(self._module)
        return [
            Predictor(
                name,
                list(one.signature.input_fields),
                list(one.signature.output_fields),
                str(getattr(one.lm or default, "model", "")).removeprefix(PREFIX),
                len(one.signature.instructions) + len(dspy.ChatAdapter().format_field_description(one.signature)),
                any(field.annotation not in (str, dspy.Reasoning) for field in one.signature.fields.values()),
                choices_of(one.signature),
                floats_of(one.signature),
                fixed.get(name, ""),
            )
            for name, one in named_predictors(self._module).items()
        ]

    def as_demos(self, examples: list[bytes]) -> list[tuple[dict[str, Any], bytes | None]]:
        """Apply `TypedExample.as_demo` to packed (fields, original) pairs. Raises InvalidInput."""
        return [TypedExample(self._types, *unpack(one)).as_demo() for one in examples]

    def has_typed_outputs(self) -> bool:
        """Return whether a label may have another typed form."""
        kinds = self._types.outputs.values()  # a blank cell of an optional text is None
        return any(kind == str | None or not (is_text(kind) or kind is dspy.Reasoning) for kind in kinds)

    def outputs_without_text_form(self) -> list[str]:
        """See `without_text_form`."""
        return without_text_form(self._types.outputs)

    def label_problems(self, fields: Mapping[str, Any], original: bytes | None) -> tuple[str, dict[str, str]]:
        """See `TypedExample.label_problems`."""
        return TypedExample(self._types, fields, original).label_problems()

    def with_types(self, prediction: Mapping[str, Any]) -> Mapping[str, Any]:
        """Prepare a stored prediction for a metric."""
        return stored_prediction(self._types, prediction)

    def _fresh(self) -> Any:
        return self._module if self._keeps == "worker" else self._built.fresh()

    def __call__(self, inputs: Mapping[str, Any]) -> Any:
        """Run one task."""
        warn(*self._state_warnings)
        if inputs.keys() == {CALL}:
            return self._serve(inputs[CALL])
        example = TypedExample(self._types, inputs, current_options().original)
        given = {name: inputs[column] for name, column in example.columns.items()}
        wanted = [name for name, is_required in self._types.takes.items() if is_required]
        if wanted and not given:
            # DSPy would only warn, then call the model without inputs.
            there = ", ".join(map(str, inputs)) or "nothing"
            raise LookupError(
                f"the program takes {', '.join(wanted)}, and the example has {there}; choose a column "
                f"with --map {wanted[0]}=COLUMN"
            )
        with self._minimal_context():
            module = self._fresh() if self._nearest is None else with_nearest(self._fresh(), self._nearest, given)
            try:
                return run_example(self._types, module, example, uses_demos=self._has_state_demos)
            finally:
                _report_steps(module)

    def _minimal_context(self) -> Any:
        """Return the DSPy context for a run that records only its result."""
        counted: dict[str, Any] = {
            "usage_tracker": MetricsUsageTracker(),
            "callbacks": _callbacks_with(FailureCallback()),
            SETTING: current_owner(),
        }
        lm = self._default_model()
        if (observer := current_observer.get()) is not None:
            counted[OBSERVER_SETTING] = observer
            if observer.model:
                lm = lm or dspy.LM(PREFIX + observer.model)
            elif lm is not None:
                observer.add(fact("lm", "", lm.model))
        return dspy.context(lm=lm, trace=[], disable_history=True, **counted)

    def _serve(self, call: Any) -> Any:
        if type(call) is not dict or not _CALL <= call.keys() <= _CALL | _OPTIONAL_KEYS:
            raise InvalidInput(
                f"a call requires {', '.join(sorted(_CALL))}, and may have {', '.join(sorted(_OPTIONAL_KEYS))}"
            )
        args, kwargs = decode(call["args"], self._classes), decode(call["kwargs"], self._classes)
        if type(args) is not list or type(kwargs) is not dict:
            raise InvalidInput("a call's args must be a list, and its kwargs an object")
        check_privileged(self._module, kwargs)
        try:
            for wanted in call.get("snapshots", ()):
                self._check(wanted)
            lm = self._default_model() if call["lm"] is None else make(call["lm"], self._known_models())
        except UnknownMethod as error:
            return {REPLY: {"refused": str(error)}}
        except NotSerializable as error:
            return {REPLY: {"refused": f"{error} is not available on a node"}}
        settings = {"lm": _recorded(lm), "adapter": make_adapter(call["adapter"]), **_settings(call["settings"])}
        settings |= read_settings(call.get("own", {}), self._classes)
        module = self._fresh()
        if "held" in call:
            if self._keeps != "caller":
                raise InvalidInput('program attributes can only be sent if the program is declared with keeps="caller"')
            program_attributes.put_all(module, call["held"], self._classes)
        recording = Recording(module, self._classes, None if self._keeps == "worker" else self._before(call))
        if call.get("events"):
            recording.events = EventRecorder(module, self._classes)
        if call["async"]:
            return self._serve_async(recording, module.acall(*args, **kwargs), settings)
        with recording.context(settings):
            try:
                recording.prediction = module(*args, **kwargs)
            except Exception as error:  # whatever the program raises is its outcome
                recording.error = error
        return {REPLY: recording.reply()}

    def _before(self, call: Mapping[str, Any]) -> Any:
        """Return the program as it is before the call, for detecting changes."""
        if "held" not in call:
            return self._built
        module = self._built.fresh()
        program_attributes.put_all(module, call["held"], self._classes)
        return module

    async def _serve_async(self, recording: Recording, run: Awaitable[Any], settings: dict[str, Any]) -> Any:
        with recording.context(settings):
            try:
                recording.prediction = await run
            except Exception as error:  # as above
                recording.error = error
        return {REPLY: recording.reply()}

    def _known_models(self) -> list[Any]:
        own = held_models(self._module)
        configured = [dspy.settings.lm] if isinstance(dspy.settings.lm, dspy.LM) else []
        return [*self._models, *own, *configured]

    def _default_model(self) -> Any:
        return self._models[0].copy() if self._models else dspy.settings.lm


def _report_steps(module: Any) -> None:
    """Report each predictor's inputs and outputs as the steps of this run."""
    names = {id(predictor): name for name, predictor in named_predictors(module).items()}
    account.steps(
        (names.get(id(predictor), type(predictor).__name__), inputs, dict(outputs))
        for predictor, inputs, outputs in dspy.settings.trace or ()
    )


def check_privileged(module: Any, kwargs: Mapping[str, Any]) -> None:
    """Raise InvalidInput for special `dspy.Predict` arguments other than sampling settings."""
    own = inspect.signature(type(module).forward).parameters
    for name in PRIVILEGED:
        if name in kwargs and (name not in own or isinstance(module, dspy.Predict)):
            if name == "config":
                check_sampling(kwargs[name])
            else:
                raise InvalidInput(f"{name!r} is not allowed in a remote call; run it locally (mesh.local)")


def adapt(module: Any, app: App, name: str = "") -> Callable[[Mapping[str, Any]], Any]:
    """Wrap a `dspy.Module` as a worker callable that uses the models of `@app.lm`."""
    models = models_of(app)
    share_in_worker()  # last: the builders may have configured a cache
    allow_app_types(app)
    package, check = _builder_module(app, name), partial(require_same, app, f"program {name}")
    return ServedProgram(module, models, app.metrics, package=package, keeps=keeps_of(app, name), check=check)


def keeps_of(app: App, name: str) -> str:
    """Return where a program's attribute changes persist: "nothing", "caller" or "worker"."""
    return app.keeps.get(name, "nothing")


def _builder_module(app: App, name: str) -> str:
    builder = app.programs.get(name)
    return "" if builder is None else builder.__module__


def allow_app_types(app: App) -> None:
    """Allow the types that the modules of the app's programs define or import."""
    for builder in app.programs.values():
        allow_types_from(builder.__module__)


def models_of(app: App) -> list[Any]:
    """Return the models built by `@app.lm`, if it is declared."""
    return [] if app.lm_builder is None else as_models(app.lm_builder())


def _settings(given: Any) -> dict[str, Any]:
    if type(given) is not dict or given.keys() != {"max_trace_size", "disable_history", "max_errors", "num_threads"}:
        raise InvalidInput("a call's settings have missing or unknown keys")
    if not all(type(value) is int for name, value in given.items() if name != "disable_history"):
        raise InvalidInput("a call's settings must be integers")
    return {**given, "disable_history": bool(given["disable_history"]), "max_history_size": 0}
