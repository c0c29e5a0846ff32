"""Reports the score, size and instructions of each `dspy.Evaluate` call. MIPROv2 and GEPA evaluate through it.

The callback belongs to the `Evaluate` class instead of DSPy's settings. So `dspy.configure(callbacks=…)` does not
remove it, and the calls of modules and models stay on their faster path without callbacks.
"""

from __future__ import annotations

import functools
import gc
import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from types import FrameType
from typing import Any

FILE = "_MESHNODE_JOB_EVALUATIONS"  # the variable that names the file to append reports to
MAX_REPORT_BYTES = 1 << 20
OPTIMIZING = b"optimizing"  # a line that says that the evaluations so far precede an optimizer

_collector_lock = threading.RLock()  # held while the garbage collector is paused
os.register_at_fork(
    before=_collector_lock.acquire, after_in_parent=_collector_lock.release, after_in_child=_collector_lock.release
)


class EvaluationObserver:
    """A DSPy callback that never raises. report: gets one line of JSON; see `meshnode.runs.score_history`."""

    def __init__(self, report: Callable[[bytes], object]) -> None:
        self._report = report
        self._started: dict[str, dict[str, Any]] = {}
        self._optimized: set[object] = set()  # see `note_optimized`

    def attach(self, evaluate_class: Any) -> None:
        """Observe all instances of `dspy.Evaluate`."""
        evaluate_class.callbacks = [*getattr(evaluate_class, "callbacks", ()), self]

    def detach(self, evaluate_class: Any) -> None:
        """Undo `attach`."""
        evaluate_class.callbacks = [one for one in evaluate_class.callbacks if one is not self]

    def on_evaluate_start(self, call_id: str, instance: Any, inputs: dict[str, Any]) -> None:
        """Note the program now, since an optimizer may change it."""
        with suppress(Exception):
            examples = instance.devset if inputs.get("devset") is None else inputs["devset"]
            report = self._started[call_id] = {"examples": len(examples), "is_candidate": _is_optimizing()}
            predictors = inputs["program"].named_predictors()  # a plain function has none
            report["instructions"] = {str(name): str(one.signature.instructions) for name, one in predictors}
            report["demos"] = sum(len(one.demos) for _, one in predictors)
            if not report["is_candidate"] and not self._optimized <= _prompts(predictors):
                # Only this slower search enters compiled submodules.
                report["is_baseline"] = not self._optimized <= _prompts(inputs["program"].named_sub_modules())
            report["is_result"] = bool(self._optimized) and not (report["is_candidate"] or report.get("is_baseline"))

    def on_evaluate_end(self, call_id: str, outputs: Any, exception: BaseException | None = None) -> None:
        """Report an evaluation that has completed."""
        with suppress(Exception):
            report = self._started.pop(call_id)
            if exception is None:
                score = outputs[0] if isinstance(outputs, tuple) else getattr(outputs, "score", outputs)  # DSPy 2 or 3
                report.update(score=float(score), at=time.time())
                line = _encode(report)
                # A cut could leave half a secret, which redaction would miss.
                self._report(line if len(line) <= MAX_REPORT_BYTES else _encode({**report, "instructions": {}}))

    def note_optimized(self, program: Any) -> None:
        """Note an optimizer's result, or None if it is unknown. A program without its prompts is then a baseline."""
        if not self._started:  # KNNFewShot compiles again for each example
            self._optimized = set()
            with suppress(Exception):
                self._optimized = _prompts(program.named_predictors())


def _prompts(modules: Iterable[tuple[str, Any]]) -> set[object]:
    """Describe the predictors among these modules, by what stays the same when a program is saved and loaded."""
    predictors = (one for _, one in modules if {"signature", "demos"} <= vars(one).keys())
    return {(str(one.signature.instructions), *one.signature.fields, len(one.demos)) for one in predictors}


def _is_optimizing() -> bool:
    """Whether this thread or the main one is in an optimizer, which may discard the program that it evaluates."""
    base = getattr(sys.modules.get("dspy.teleprompt"), "Teleprompter", ())
    for frame in (sys._getframe(), _main_frame()):
        if frame is None:
            continue
        for one, _ in traceback.walk_stack(frame):
            if str(one.f_globals.get("__name__")).startswith(("dspy.teleprompt.", "gepa.")):
                return True
            if one.f_code.co_name == "compile" and isinstance(one.f_locals.get("self"), base):
                return True
    return False


def _main_frame() -> FrameType | None:
    """Return the main thread's frame. In Python 3.11, a garbage collection meanwhile can deadlock (gh-106883)."""
    with _collector_lock:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            return sys._current_frames().get(threading.main_thread().ident or 0)
        finally:
            if was_enabled:
                gc.enable()


def _encode(report: dict[str, Any]) -> bytes:
    return json.dumps(report, ensure_ascii=False, allow_nan=False).encode(errors="replace") + b"\n"


def _append_to_file(line: bytes) -> None:
    file = os.open(os.environ[FILE], os.O_WRONLY | os.O_APPEND)
    try:
        os.write(file, line)  # one write, so that the lines of threads and processes do not mix
    finally:
        os.close(file)


_observer = EvaluationObserver(_append_to_file)


def report_result(pairs: dict[str, str], score: float | None) -> None:
    """Report an optimizer's result to this process's job, if it has one. pairs: its lines by label."""
    with suppress(KeyError, OSError, ValueError):
        _append_to_file(_encode({"report": pairs, "held_out_score": score}))


def install(module: Any) -> None:
    """Report this process's evaluations to its job. module: the one that defines `Evaluate`."""
    with suppress(AttributeError, TypeError):
        _observer.attach(module.Evaluate)


def _deepcopy(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Report when an optimizer copies a program. Some never call `Evaluate`, which would leave a baseline last."""
    with suppress(Exception):
        if _is_optimizing():
            _observer.note_optimized(None)
            _append_to_file(OPTIMIZING + b"\n")
    return original(*args, **kwargs)


def observe_optimizers(module: Any) -> None:
    """Note the results of the optimizers in a module."""
    for one in {one for one in vars(module).values() if isinstance(one, type) and "compile" in vars(one)}:
        one.compile = _noting_result(one.compile)  # type: ignore[attr-defined] # checked above


def _noting_result(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def noting_result(*args: Any, **kwargs: Any) -> Any:
        program = original(*args, **kwargs)
        with suppress(Exception):
            _observer.note_optimized(None if _is_optimizing() else program)  # an outer optimizer may discard it
        return program

    return noting_result
