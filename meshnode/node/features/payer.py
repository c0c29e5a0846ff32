"""Decides who pays for the work that a node sends out. Every request to a peer, or to itself, passes through here."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from consensus.machines.runs import sweep_of
from meshnode.errors import UnknownMethod
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.mesh import Member, Mesh, Request
from meshnode.models.limits.run_budget import NESTED_LEVEL, SWEEP_LEVEL, budgeted_runs
from meshnode.optimization.demos.messages import Begin
from meshnode.programs.tasks.run_context import split_payer
from meshnode.programs.tasks.tool_calls import CallTool


class Payer:
    """job: the job that this node is a client in, which pays for everything that it starts."""

    def __init__(self, node_id: str, mesh: Mesh) -> None:
        self._node_id = node_id
        self._mesh = mesh
        self.job = ""

    def charge(self, message: Request[Any], peer: Member | None) -> Request[Any]:
        """Return a request with its payer. Raises UnknownMethod if the peer's release would ignore a budget."""
        if isinstance(message, RunTask):
            payer, has_budget = self._payer_of(message.run_id, peer)
            return replace(message, run_id=payer, has_budget=has_budget) if has_budget or self.job else message
        if isinstance(message, Begin):
            payer, has_budget = self._payer_of(message.task.account, peer)
            return replace(message, task=replace(message.task, account=payer, has_budget=has_budget))
        if isinstance(message, CallTool) and self.job:
            program, run, mark, user = message.owner
            return replace(message, owner=(program, self._payer_of(run, peer)[0], mark, user))
        return message

    def _payer_of(self, run: str, peer: Member | None) -> tuple[str, bool]:
        """Return the payer of a run's work, and whether it is an attached run with a budget."""
        if peer and peer.protocol_level < NESTED_LEVEL and (self.job or run) in self._mesh.state.machine.runs.payers:
            raise UnknownMethod(f"the release of {peer.name} cannot charge a run to the job above it; upgrade it")
        if not self.job:
            return run, (self._node_id, run) in budgeted_runs
        run = split_payer(run)[1] or run
        is_nested = (self._node_id, run) in budgeted_runs
        if is_nested:
            level = NESTED_LEVEL
        elif sweep_of(self.job):
            level = SWEEP_LEVEL
        else:
            level = 0
        if peer is not None and peer.protocol_level < level:
            whose = f"run {run} inside a job" if is_nested else "a sweep"
            raise UnknownMethod(f"the release of {peer.name} cannot enforce the budget of {whose}; upgrade it")
        return f"{self.job}/{run}" if is_nested else self.job, False
