"""Divides a round's scoring runs among its validators, as far as its fault tolerance allows.

Each run has its own order of validators, and goes to the first f + 1. If they agree, an honest one is among them. If
not, it goes to 2f + 1, whose median lies between two honest scores. With f = 0, each run is made once.

Every validator requests the scores itself, and a validator makes each run only once, whoever requests it. So validators
need not agree on anything to share the work: where their searches diverge, only the number of runs grows.

A slow validator is waited for, because repeating its runs would cost money, and add load to a mesh that is busy. Only
up to f may be passed over, so that a dishonest one cannot stall the round.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from statistics import median_low
from typing import Any, ClassVar

import msgspec

from consensus.bft.quorum import Round
from consensus.selection.candidates import Merged
from consensus.selection.ranking import MAX_SCORE
from meshnode.errors import InvalidInput, MeshError, UnknownMethod
from meshnode.mesh import Mesh, Request
from meshnode.optimization.demos.program_runner import CandidateRunner
from meshnode.optimization.demos.sequence_search import Outcome, Run

POLL_S = 1.0  # a validator responds after this long, with the outcomes that it has
REQUEST_S = 30.0
MAX_ERRORS = 5  # in a row, before a validator's runs go to the others
GRACE_S = 10.0
MAX_SLOWDOWN = 5.0  # relative to the others, after the grace period
BLOCK = 4  # examples in a row that go to the same validators, whose model server has their prompt's prefix


class ScoreRuns(Request[dict[int, Outcome]], array_like=True, frozen=True):
    """A request to another validator of a round to make runs. The response has the finished ones, by position."""

    command: ClassVar[str] = "mesh.demos.outcomes"
    reply: ClassVar[Any] = dict[int, Outcome]

    round_id: str
    runs: list[Run]


class SharedScoring:
    """One validator's access to the outcomes of runs. gone: returns the validators that are not worth waiting for."""

    def __init__(
        self, mesh: Mesh, round_id: str, the_round: Round, runner: CandidateRunner, gone: Callable[[], Collection[str]]
    ) -> None:
        self._mesh = mesh
        self._round_id = round_id
        self._round = the_round
        self._runner = runner
        self._gone = gone
        self._me = mesh.me.node_id
        self._excluded: set[str] = set()

    async def score(
        self, merged: Sequence[Merged], runs: Sequence[Run], record: Callable[[Run, Outcome], None]
    ) -> None:
        """Call `record` with the outcome of each run, as soon as it can be trusted."""
        reports: dict[Run, dict[str, Outcome]] = {run: {} for run in runs}
        f = self._round.f

        def report(peer: str, run: Run, outcome: Outcome) -> None:
            if run in reports:
                reports[run][peer] = outcome
                if not missing_reports(list(reports[run].values()), f):
                    record(run, accepted(list(reports.pop(run).values()), f))

        while reports:
            assigned, skipped = defaultdict(list), {*self._excluded, *self._gone()} - {self._me}
            for run, given in list(reports.items()):
                peers = [one for one in self._order(run) if one not in given and one not in skipped]
                for peer in peers[: missing_reports(list(given.values()), f)]:
                    assigned[peer].append(run)
                if not peers:  # with too few others left, this node's own result is the only one that it can trust
                    record(run, reports.pop(run)[self._me])
            requests = {
                one: asyncio.create_task(self._collect(one, merged, own, report)) for one, own in assigned.items()
            }
            try:
                await self._wait_for(requests)
            finally:
                for request in requests.values():
                    request.cancel()
                await asyncio.gather(*requests.values(), return_exceptions=True)

    async def _wait_for(self, requests: dict[str, asyncio.Task[None]]) -> None:
        """Wait for the validators' outcomes, except for those that are gone and for up to f very slow ones."""
        clock = asyncio.get_running_loop().time
        started, until, waiting = clock(), math.inf, set(requests)
        while waiting:
            if self._me not in waiting and len(waiting | self._excluded) <= self._round.f:
                until = min(until, clock() + GRACE_S + MAX_SLOWDOWN * max(clock() - started, self._runner.batch_s))
                if clock() >= until:
                    self._excluded |= waiting
                    return
            pending = [requests[peer] for peer in waiting]
            done, _ = await asyncio.wait(pending, timeout=POLL_S, return_when=asyncio.FIRST_COMPLETED)
            for request in done:
                request.result()
            waiting = {peer for peer in waiting if requests[peer] not in done} - ({*self._gone()} - {self._me})

    async def _collect(
        self, peer: str, merged: Sequence[Merged], runs: list[Run], report: Callable[[str, Run, Outcome], None]
    ) -> None:
        while runs and peer not in self._excluded:
            found = await (
                self._runner.outcomes(merged, runs, POLL_S) if peer == self._me else self._request(peer, runs)
            )
            for position, outcome in found.items():
                report(peer, runs[position], outcome)
            runs = [run for position, run in enumerate(runs) if position not in found]
            if not found:
                await asyncio.sleep(POLL_S / 10)  # a dishonest validator may respond immediately

    async def _request(self, peer: str, runs: list[Run]) -> dict[int, Outcome]:
        """Return a validator's outcomes so far. Exclude it if it has left, misbehaves, or has an earlier release."""
        for _ in range(MAX_ERRORS):
            try:
                found = await self._mesh.request(peer, ScoreRuns(self._round_id, runs), timeout_s=REQUEST_S)
            except (InvalidInput, UnknownMethod, msgspec.ValidationError):
                break
            except MeshError:
                await asyncio.sleep(POLL_S)
                continue
            if all(0 <= position < len(runs) and abs(score or 0) <= MAX_SCORE for position, score in found.items()):
                return found
            break
        self._excluded.add(peer)
        return {}

    def _order(self, run: Run) -> list[str]:
        """Order the validators by rendezvous hashing, so that a reopened round finds most runs where they were made."""
        block = msgspec.msgpack.encode([run.example // BLOCK, run.demos])
        return sorted(self._round.order, key=lambda peer: hashlib.sha256(block + peer.encode()).digest())


def missing_reports(outcomes: Sequence[Outcome], f: int) -> int:
    """Return how many more validators must report on a run, at least, before an outcome can be trusted.

    A failure may be one node's own, so it takes two honest validators to establish.
    """
    scores = Counter(outcome for outcome in outcomes if outcome is not None)
    to_agree = f + 1 - max(scores.values(), default=0)
    return max(0, min(to_agree, 2 * f + 1 - scores.total(), f + 2 - outcomes.count(None)))


def accepted(outcomes: Sequence[Outcome], f: int) -> Outcome:
    """Return the outcome of a run for which no report is missing."""
    scores = [outcome for outcome in outcomes if outcome is not None]
    agreed = [score for score, count in Counter(scores).items() if count > f]
    return agreed[0] if agreed else median_low(scores) if len(scores) > 2 * f else None
