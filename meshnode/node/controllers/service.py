"""Runs a node's controllers: collects statistics, steps the engine and serves operator requests."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, ClassVar, Literal

import msgspec

from channels.transport import ChannelName
from meshnode.core.config.controllers import kind_of, parse_controller_section, read
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host import failed_writes
from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.logs import get_logger
from meshnode.errors import ConfigError, InvalidInput
from meshnode.mesh import Caller, Mesh, Request
from meshnode.node.controllers.decision_log import Decision, DecisionLog
from meshnode.node.controllers.demand_forecast import DemandForecast, ForecastState
from meshnode.node.controllers.engine import TuningEngine

STEP_INTERVAL_S = 5.0
SAVE_INTERVAL_S = 900.0
REPORTED_DECISIONS = 50  # decisions included in a report
DEMAND_FILE = "demand.json"

log = get_logger("meshnode.controllers")


class Advice(msgspec.Struct, frozen=True):
    """A node's parameters and recent decisions, newest first."""

    knobs: list[dict[str, Any]]
    decisions: list[Decision]


class GetAdvice(Request[Advice], array_like=True, frozen=True):
    """Request for a node's advice and decisions."""

    command: ClassVar[str] = "mesh.controllers.advised"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = Advice


class ResolveDecision(Request[Decision], array_like=True, frozen=True):
    """Request to undo a decision or apply advice. Fails with InvalidInput."""

    command: ClassVar[str] = "mesh.controllers.turn"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = Decision

    what: Literal["undo", "take"]
    number: int


class ConfigureController(Request[bool], array_like=True, frozen=True):
    """Request to change a controller's settings until the node restarts. Fails with InvalidInput.

    values: keys of `[controllers.KIND]`; omitted keys are unchanged.
    """

    command: ClassVar[str] = "mesh.controllers.allow"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = bool

    kind: str
    values: dict[str, Any]


class Controllers:
    """A node's controller service. folder: stores decisions and the forecast; None keeps them in memory."""

    def __init__(self, mesh: Mesh, settings: Mapping[str, Any], folder: Path | None) -> None:
        self._folder = folder
        self._failed_writes = failed_writes.current()
        self._sources: list[Callable[[], Mapping[str, float]]] = []
        self._saved_at = time.monotonic()
        self.decisions = DecisionLog(folder, _log)
        self.engine = TuningEngine(self.decisions, read(settings))
        self.demand = DemandForecast(self._learned())
        mesh.serve(GetAdvice, lambda _, __: self.advice())
        mesh.serve(ResolveDecision, self._turn)
        mesh.serve(ConfigureController, self._allow)

    def gather(self, source: Callable[[], Mapping[str, float]]) -> None:
        """Register a source of statistics."""
        self._sources.append(source)

    def facts(self) -> dict[str, float]:
        """Collect the current statistics."""
        return {name: value for source in self._sources for name, value in source().items()}

    async def run(self) -> None:
        """Step the engine periodically until cancelled."""
        while True:
            await asyncio.sleep(STEP_INTERVAL_S)
            self.engine.step(self.facts(), time.time())
            if time.monotonic() - self._saved_at > SAVE_INTERVAL_S:
                self.save()

    def advice(self) -> Advice:
        """Return this node's parameters and recent decisions."""
        return Advice(self.engine.describe(), list(self.decisions)[:REPORTED_DECISIONS])

    def health(self) -> dict[str, Any]:
        """Return decision counts since startup, by kind and state."""
        decisions: dict[str, dict[str, int]] = {}
        for (kind, state), count in self.decisions.counts.items():
            decisions.setdefault(kind, {})[state] = count
        return {"status": "ok", "decisions": decisions}

    def save(self) -> None:
        """Persist the demand forecast."""
        self._saved_at = time.monotonic()
        if self._folder is None or not self.demand.learned.at:
            return
        try:
            write_atomic(self._folder / DEMAND_FILE, msgspec.json.encode(self.demand.learned), durable=False)
        except OSError as error:
            self._failed_writes.report(self, "the demand pattern", error, self.save)
        else:
            self._failed_writes.clear(self)

    def _learned(self) -> ForecastState | None:
        if self._folder is None:
            return None
        try:
            return msgspec.json.decode((self._folder / DEMAND_FILE).read_bytes(), type=ForecastState)
        except FileNotFoundError:
            return None
        except (OSError, *UNDECODABLE) as error:
            log.warning("cannot read the demand forecast; starting over", file=DEMAND_FILE, error=str(error))
            return None

    def _turn(self, request: ResolveDecision, _: Caller) -> Decision:
        now_s = time.time()
        if request.what == "undo":
            return self.engine.undo(request.number, now_s)
        return self.engine.take(request.number, now_s)

    def _allow(self, request: ConfigureController, _: Caller) -> bool:
        try:
            kind = kind_of(request.kind)
            before = msgspec.structs.asdict(self.engine.mode_of(kind))
            self.engine.set(kind, parse_controller_section(kind, {**before, **request.values}), time.time())
        except ConfigError as error:
            raise InvalidInput(str(error)) from None
        return True


def _log(decision: Decision) -> None:
    if decision.state in ("advised", "measured", "undone"):
        done = {"advised": "is advised", "measured": "was applied", "undone": "was reverted"}[decision.state]
        change = f"{decision.knob}: {decision.after} instead of {decision.before} {done}"
        log.info(change, decision=decision.number, why=decision.outcome or decision.reason)
