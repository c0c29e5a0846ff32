"""Divides a round's scoring runs among its validators, as far as its fault tolerance allows.

Each run has its own order of validators, which favors those with many slots. If t validators may lie, it goes to the
first t + 1. If they agree, an honest one is among them. If not, it goes to 2t + 1, whose median lies between two honest
scores. With t = 0, each run is made once.

Every validator requests the scores itself, and a validator makes each run only once, whoever requests it. So validators
need not agree on anything to share the work: where their searches diverge, only the number of runs grows.

A validator with idle slots takes runs that are still queued at others, which then refer requesters to it. If there are
none, it starts its share of the runs that the search will probably want next. A much slower validator leaves its runs
to the others (`pace`), unless they are idle and still take none, as when they have made those runs already. Timing thus
decides who makes a run, but not which outcomes the search sees.

A run that has started is waited for, because repeating it would cost money, and add load to a mesh that is busy. Only
up to f validators may be passed over, so that a dishonest one cannot stall the round.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from statistics import median_low
from typing import Any, ClassVar, TypeAlias

import msgspec

from consensus.machines.rounds import RoundState
from consensus.selection.ranking import MAX_SCORE
from meshnode.errors import InvalidInput, MeshError
from meshnode.mesh import Mesh, Request
from meshnode.optimization.demos.estimate import ahead_budget, run_limit
from meshnode.optimization.demos.pace import is_too_slow
from meshnode.optimization.demos.program_runner import CandidateRunner
from meshnode.optimization.demos.round_spec import RoundSpec
from meshnode.optimization.demos.scoring_runs import Outcome, Positions, Run

POLL_S = 1.0  # a validator responds after this long, with the outcomes that it has
REQUEST_S = 30.0
MAX_ERRORS = 5  # in a row, before a validator's runs go to the others
TAKE_S = 3 * POLL_S  # within this time, idle validators have taken all runs that they can
GRACE_S = 10.0
MAX_SLOWDOWN = 5.0  # relative to the others, after the grace period
BLOCK = 4  # examples in a row that go to the same validators, whose model server has their prompt's prefix

#: By position in a request: the outcome of a finished run, or the node id of the validator that has taken it.
Reports: TypeAlias = dict[int, Outcome | str]


class ScoreRuns(Request[Reports], array_like=True, frozen=True):
    """A request to a validator of a round to make runs. required: the positions of those that it may not hand over."""

    command: ClassVar[str] = "mesh.demos.outcomes"
    reply: ClassVar[Any] = Reports

    round_id: str
    runs: list[Run]
    required: tuple[int, ...] = ()


class TakeRuns(Request[list[int]], array_like=True, frozen=True):
    """An idle validator's offer to make up to `count` of another one's runs. The response has their positions."""

    command: ClassVar[str] = "mesh.demos.take"
    reply: ClassVar[Any] = list[int]

    round_id: str
    runs: list[Run]
    count: int


@dataclass
class _Pending:
    """A run whose outcome cannot be trusted yet.

    order: see `SharedScoring._order`. takers: by the validator that has handed it over. asked: in a request now.
    """

    order: Sequence[str]
    outcomes: dict[str, Outcome] = field(default_factory=dict)
    takers: dict[str, str] = field(default_factory=dict)
    asked: set[str] = field(default_factory=set)

    def scorers(self, liars: int, skipped: Collection[str]) -> list[str]:
        """Return the validators to wait for. A taker replaces the one that handed the run over, which comes last."""
        missing = missing_reports(list(self.outcomes.values()), liars)
        replaced = (self.takers.get(one, one) for one in self.order)
        found: list[str] = []
        for peer in chain((one for one in replaced if one not in self.takers), self.order):
            if len(found) == missing:
                break
            if peer not in found and peer not in self.outcomes and peer not in skipped:
                found.append(peer)
        return found


class SharedScoring:
    """One validator's part in the scoring. Create it once the round's candidates are fixed.

    gone: returns the validators that are not worth waiting for. run_s: returns the time of a run at each validator.
    stalled: the validators that took so long that others have made their runs.
    """

    def __init__(
        self,
        mesh: Mesh,
        spec: RoundSpec,
        state: RoundState,
        runner: CandidateRunner,
        gone: Callable[[], Collection[str]],
        run_s: Callable[[], Mapping[str, float]],
    ) -> None:
        self._mesh = mesh
        self._spec = spec
        self._round = state.round
        self._merged = state.merged
        self._runner = runner
        self._gone = gone
        self._run_s = run_s
        self._me = mesh.me.node_id
        self._clock = asyncio.get_running_loop().time
        self._orders: dict[tuple[int, Positions], list[str]] = {}
        self._pending: dict[Run, _Pending] = {}
        self._excluded: set[str] = set()
        self._unwanted: set[Run] = set()  # started ahead of the search, which has not wanted them yet
        self.stalled: set[str] = set()
        self.liars = state.rules.tolerated(self._round)
        self._max_unwanted = self._share_of_ahead_budget()
        runner.queue.holds_back = lambda: self._is_too_slow(self._me)

    async def score(
        self,
        runs: Sequence[Run],
        record: Callable[[Run, Outcome], None],
        ahead: Callable[[], list[Run]],
    ) -> None:
        """Call `record` with the outcome of each run, as soon as it can be trusted; a `Scorer`."""
        self._pending = {run: _Pending(self._order(run)) for run in runs}
        self._unwanted -= self._pending.keys()
        started = self._clock()
        faster_busy_at = started
        deadlines: dict[str, float] = {}
        requests: set[asyncio.Task[None]] = set()
        filling = [asyncio.create_task(self._fill_slots(ahead))] if self._spec.slots else []
        try:
            while assigned := self._assign(record):
                for peer, own in assigned.items():
                    if new := [run for run in own if peer not in self._pending[run].asked]:
                        requests.add(self._start_request(peer, new))
                self._exclude_stalled(assigned.keys(), started, deadlines)
                if not all(map(self._is_too_slow, assigned)):
                    faster_busy_at = self._clock()
                elif self._me in assigned and self._clock() - faster_busy_at > TAKE_S:
                    self._runner.queue.require_queued()
                done, _ = await asyncio.wait([*requests, *filling], timeout=POLL_S, return_when=asyncio.FIRST_COMPLETED)
                requests -= done
                for request in done:
                    request.result()
        finally:
            self._pending = {}
            for task in (*requests, *filling):
                task.cancel()
            await asyncio.gather(*requests, *filling, return_exceptions=True)

    async def finish(self) -> None:
        """Wait for the runs that were started ahead of the search, because a cancelled request has an unknown cost."""
        with contextlib.suppress(MeshError):  # nobody needs their outcomes
            await self._runner.queue.wait_for(self._runner.calls(self._merged, list(self._unwanted)), GRACE_S)

    async def on_score(self, request: ScoreRuns) -> Reports:
        """Make a validator's runs, and report those that end soon or were handed over. Raises MeshError."""
        calls = self._runner.calls(self._merged, request.runs)
        takers = self._runner.evaluations.takers
        # The taker of an earlier round may not be in this one, or this one may not hand runs over.
        orphans = [call for call in calls if call.key in takers and takers[call.key] not in self._spec.slots]
        required = set(request.required)
        self._runner.queue.add([*orphans, *(call for at, call in enumerate(calls) if at in required)], is_required=True)
        outcomes = await self._runner.outcomes(calls, POLL_S)
        return {**{at: takers[call.key] for at, call in enumerate(calls) if call.key in takers}, **outcomes}

    def on_take(self, request: TakeRuns, taker: str) -> list[int]:
        """Hand runs that would have to wait here over to a validator. Raises MeshError."""
        if taker not in self._spec.slots or taker in self._skipped():
            return []
        calls = self._runner.calls(self._merged, request.runs)
        self._runner.queue.add(calls)  # the offer may overtake the request
        return self._runner.queue.hand_over(calls, taker, request.count)

    # Collecting outcomes.

    def _assign(self, record: Callable[[Run, Outcome], None]) -> dict[str, list[Run]]:
        """Record the runs that need no further report, and return the others by the validators to wait for."""
        awaited = self._awaited()
        for run in self._pending.keys() - set(chain.from_iterable(awaited.values())):
            outcomes = self._pending.pop(run).outcomes
            if missing_reports(list(outcomes.values()), self.liars):
                record(run, outcomes[self._me])  # with too few others left, it is the only one to trust
            else:
                record(run, accepted(list(outcomes.values()), self.liars))
        return awaited

    def _awaited(self) -> dict[str, list[Run]]:
        awaited = defaultdict(list)
        skipped = self._skipped()
        for run, pending in self._pending.items():
            for peer in pending.scorers(self.liars, skipped):
                awaited[peer].append(run)
        return awaited

    def _skipped(self) -> set[str]:
        return {*self._excluded, *self._gone()} - {self._me}

    def _exclude_stalled(self, waiting: Collection[str], started: float, deadlines: dict[str, float]) -> None:
        """Stop waiting for up to f validators that take far longer than all others."""
        if self._me in waiting or len({*waiting, *self._excluded}) > self._round.f:
            return
        now = self._clock()
        deadline = now + GRACE_S + MAX_SLOWDOWN * max(now - started, self._runner.queue.longest_s)
        self.stalled.update(peer for peer in waiting if now >= deadlines.setdefault(peer, deadline))
        self._excluded |= self.stalled

    def _start_request(self, peer: str, runs: list[Run]) -> asyncio.Task[None]:
        pending = [self._pending[run] for run in runs]
        required = tuple(at for at, one in enumerate(pending) if peer in one.takers)
        for one in pending:
            one.asked.add(peer)
        return asyncio.create_task(self._collect(peer, ScoreRuns(self._spec.round_id, runs, required), pending))

    async def _collect(self, peer: str, request: ScoreRuns, pending: Sequence[_Pending]) -> None:
        reports = await (self.on_score(request) if peer == self._me else self._request(peer, request))
        if not reports:
            await asyncio.sleep(POLL_S / 10)  # a dishonest validator may respond immediately
        for position, report in reports.items():
            if isinstance(report, str):
                pending[position].takers[peer] = report
            else:
                pending[position].outcomes[peer] = report
        for one in pending:
            one.asked.discard(peer)

    async def _request(self, peer: str, request: ScoreRuns) -> Reports:
        """Return a validator's reports so far. Exclude it if it has left or misbehaves."""

        def is_valid(position: int, report: Outcome | str) -> bool:
            if isinstance(report, str):
                return report in self._round.validators and position not in request.required
            return abs(report or 0) <= MAX_SCORE

        for _ in range(MAX_ERRORS):
            try:
                found = await self._mesh.request(peer, request, timeout_s=REQUEST_S)
            except InvalidInput, msgspec.ValidationError:
                break
            except MeshError:
                await asyncio.sleep(POLL_S)
                continue
            if all(0 <= at < len(request.runs) and is_valid(at, report) for at, report in found.items()):
                return found
            break
        self._excluded.add(peer)
        return {}

    def _order(self, run: Run) -> list[str]:
        """Order the validators by weighted rendezvous hashing, so that a reopened round finds most runs again."""
        block = (run.example // BLOCK, run.demos)

        def distance(peer: str) -> float:
            digest = hashlib.sha256(msgspec.msgpack.encode(block) + peer.encode()).digest()
            return -math.log1p(-int.from_bytes(digest[:6]) / 2**48) / max(1, self._spec.slots.get(peer, 1))

        if block not in self._orders:
            self._orders[block] = sorted(self._round.order, key=distance)
        return self._orders[block]

    # Keeping this node's slots busy.

    async def _fill_slots(self, ahead: Callable[[], list[Run]]) -> None:
        """Give idle slots the queued runs of other validators, or else runs ahead of the search, until cancelled."""
        queue = self._runner.queue
        queue.add(())  # starts its evaluation, which counts the slots
        retry_at = {self._me: math.inf}  # failed and disputed runs are queued later than the others
        while True:
            await asyncio.sleep(0)  # lets this node's own runs reach the queue
            if queue.spare_slots > 0:
                now = self._clock()
                others = {peer: runs for peer, runs in self._awaited().items() if retry_at.get(peer, now) <= now}
                if others:
                    peer = max(others, key=lambda one: len(others[one]) / max(1, self._spec.slots.get(one, 1)))
                    if not await self._take(peer, others[peer]):
                        retry_at[peer] = self._clock() + POLL_S
                    continue
                self._run_ahead(ahead)
            await queue.changed(POLL_S / 4)

    async def _take(self, peer: str, runs: Sequence[Run]) -> bool:
        """Offer a validator this node's spare slots, and return whether it has handed runs over."""
        queue = self._runner.queue
        calls = dict(zip(runs, self._runner.calls(self._merged, runs), strict=True))
        takers = self._runner.evaluations.takers
        offered = [run for run in runs if not queue.has(calls[run]) and calls[run].key not in takers]
        request = TakeRuns(self._spec.round_id, offered, queue.spare_slots)
        try:
            given = set(await self._mesh.request(peer, request, timeout_s=POLL_S)) if offered else set()
        except MeshError, msgspec.ValidationError:
            return False  # if it has handed runs over, it will refer this node to itself
        taken = [run for at, run in enumerate(offered) if at in given][: request.count]
        queue.add([calls[run] for run in taken], is_required=True)
        return bool(taken)

    def _run_ahead(self, ahead: Callable[[], list[Run]]) -> None:
        queue = self._runner.queue
        if (room := min(queue.spare_slots, self._max_unwanted - len(self._unwanted))) <= 0:
            return
        skipped = self._skipped()
        own = [run for run in ahead() if self._me in _Pending(self._order(run)).scorers(self.liars, skipped)]
        calls = dict(zip(own, self._runner.calls(self._merged, own), strict=True))
        new = [run for run in own if not queue.has(calls[run]) and run not in self._unwanted][:room]
        self._unwanted.update(new)
        queue.add([calls[run] for run in new])

    def _share_of_ahead_budget(self) -> int:
        slots = self._spec.slots
        if not (self._spec.runs_ahead and slots.get(self._me)):
            return 0
        distinct = ahead_budget(self._runner.data.size, run_limit(self._round.n, self.liars, self._spec.runs))
        return (self.liars + 1) * distinct * slots[self._me] // sum(slots.values())

    def _is_too_slow(self, validator: str) -> bool:
        skipped = self._skipped()
        run_s = {peer: seconds for peer, seconds in self._run_s().items() if peer not in skipped}
        return is_too_slow(validator, run_s, self._spec.slots, len(self._pending), self.liars + 1)


def missing_reports(outcomes: Sequence[Outcome], liars: int) -> int:
    """Return how many more validators must report on a run, at least, before an outcome can be trusted.

    A failure may be one node's own, so it takes two honest validators to establish.
    """
    scores = Counter(outcome for outcome in outcomes if outcome is not None)
    to_agree = liars + 1 - max(scores.values(), default=0)
    return max(0, min(to_agree, 2 * liars + 1 - scores.total(), liars + 2 - outcomes.count(None)))


def accepted(outcomes: Sequence[Outcome], liars: int) -> Outcome:
    """Return the outcome of a run for which no report is missing."""
    scores = [outcome for outcome in outcomes if outcome is not None]
    agreed = [score for score, count in Counter(scores).items() if count > liars]
    if agreed:
        return agreed[0]
    if len(scores) > 2 * liars:
        return median_low(scores)
    return None
