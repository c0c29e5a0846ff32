"""Runs a program once, with an evaluation's scheduling, retries and cancellation, but without scoring.

A call that times out is not retried, because its side effects have already happened.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from meshnode.core.run_warnings import collect_warnings, log_once
from meshnode.errors import InvalidInput, MeshError, RemoteError
from meshnode.evaluation.coordinator import Evaluation, Settings
from meshnode.evaluation.dataset import fields_of
from meshnode.evaluation.options import SECONDS, RunOptions, check_option, check_options, check_program_and_metric
from meshnode.evaluation.promoted_state import current_promotion, is_state_known
from meshnode.evaluation.scheduler.code_view import code_of, view_of_release
from meshnode.evaluation.scheduler.effects import Fail, Send
from meshnode.evaluation.scheduler.executor import HostFailure
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.evaluation.scheduler.node_tracker import Distributed
from meshnode.evaluation.state_loading import state_as_json
from meshnode.mesh import Mesh


class ProgramResponse(NamedTuple):
    """A prediction, with the state, code version and node that produced it.

    version, digest: identify the promoted state. The version is 0 if no state is promoted, and None for an explicit
    state.
    app: the version of the code; empty if unknown. node: the name of the node that ran it.
    release: the number of the app's release; 0 if the program was not pushed.
    """

    prediction: Any
    version: int | None
    digest: str
    app: str
    node: str
    release: int = 0


class _SingleCall(Evaluation):
    """An evaluation of one example that keeps the reply's app version and the error that prevented a reply."""

    retry_hint = ""  # a single call has no such option
    user = ""
    is_unreleased = False
    app = ""
    failure: MeshError | None = None

    def task(self, send: Send) -> RunTask:
        task = super().task(send)
        return replace(task, user=self.user or task.user, is_unreleased=self.is_unreleased)

    def judge(self, send: Send, reply: TaskReply) -> HostFailure | None:
        self.app = reply.version
        return super().judge(send, reply)

    def fail(self, failed: Fail) -> None:
        self.failure = failed.reason
        super().fail(failed)


async def call_program(
    mesh: Mesh,
    program: str,
    inputs: Mapping[str, Any],
    *,
    state: Any = None,
    distributed: Distributed = "auto",
    tags: Mapping[str, str] | None = None,
    timeout_s: float = 120.0,
    user: str = "",
    on_warning: Callable[[str], None] | None = None,
) -> ProgramResponse:
    """Run a program on an eligible node. state: see `state_loading`; by default, the promoted one.

    on_warning: receives each of the call's warnings.

    Raises RemoteError for a program exception (`code` is its type name), and anything that `evaluate` raises. If the
    program did not finish, the RemoteError's `__cause__` is the MeshError that says why.
    """
    check_program_and_metric(program, _unscored)
    check_options(RunOptions, {"distributed": distributed, "tags": tags})
    check_option("timeout_s", timeout_s, SECONDS)
    if fields_of(inputs) is None:  # a string would be read as the path of a data file
        raise InvalidInput(
            f"the inputs of {program!r} are a {type(inputs).__name__}; give them by name: {{'question': 'Why?'}}"
        )
    with collect_warnings(log_once) as warnings:
        if state is None:
            await is_state_known(mesh, program)
        mesh = view_of_release(mesh, program)
        code = code_of(mesh)
        version, data, digest = (
            await current_promotion(mesh, program) if state is None else (None, state_as_json(state), "")
        )
        settings = Settings(
            metric=_unscored,
            distributed=distributed,
            state=data,
            tags=tags or {},
            task_timeout_s=timeout_s,
            retry_timeouts=False,
        )
        call = _SingleCall(mesh, program, [inputs], settings)
        call.user = user
        call.is_unreleased = code is None and state is None
        result = await call.run()
    if on_warning is not None:
        for warning in warnings:
            on_warning(warning)
    [row] = result.results
    if row.error is not None:
        raise RemoteError(row.error.message, code=row.error.type) from call.failure
    return ProgramResponse(row.prediction, version, digest, call.app, row.node, code.release if code else 0)


async def run_program(mesh: Mesh, program: str, inputs: Mapping[str, Any], **options: Any) -> Any:
    """Return only the prediction of `call_program`."""
    return (await call_program(mesh, program, inputs, **options)).prediction


def _unscored(_example: Any, _prediction: Any, _trace: Any = None) -> float:
    return 0.0
