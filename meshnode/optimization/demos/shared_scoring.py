"""Divides a round's scoring runs among its validators, as far as its fault tolerance allows.

Each run has its own order of validators, and goes to the first f + 1. If they agree, an honest one is among them. If
not, it goes to 2f + 1, whose median lies between two honest scores. With f = 0, each run is made once.

Every validator requests the scores itself, and a validator makes each run only once, whoever requests it. So validators
need not agree on anything to share the work: where their searches diverge, only the number of runs grows.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from typing import Any, ClassVar

import msgspec

from consensus.bft.quorum import Round
from consensus.selection.candidates import Merged
from consensus.selection.scores import SCALE, trimmed_median
from meshnode.errors import MeshError
from meshnode.mesh import Mesh, Request
from meshnode.optimization.demos.program_runner import CandidateRunner, Outcome
from meshnode.optimization.demos.set_search import Run

GRACE_S = 10.0
MAX_SLOWDOWN = 5.0  # a validator that is this much slower than this node, after the grace period, gets no more runs


class ScoreRuns(Request[list[Outcome]], array_like=True, frozen=True):
    """A request to another validator of a round for the outcomes of these runs, in order."""

    command: ClassVar[str] = "mesh.demos.score"
    reply: ClassVar[Any] = list[Outcome]

    round_id: str
    runs: list[Run]


class SharedScoring:
    """One validator's access to the outcomes of runs."""

    def __init__(self, mesh: Mesh, round_id: str, the_round: Round, runner: CandidateRunner) -> None:
        self._mesh = mesh
        self._round_id = round_id
        self._round = the_round
        self._runner = runner
        self._me = mesh.me.node_id
        self._excluded: set[str] = set()
        self._requests: dict[str, asyncio.Future[list[Outcome]]] = {}

    def exclude(self, peers: Collection[str]) -> None:
        """Stop waiting for these validators, and pass their runs to the next in each order."""
        self._excluded.update(peer for peer in peers if peer != self._me)
        for peer in self._excluded & self._requests.keys():
            self._requests[peer].cancel()

    async def score(
        self, merged: Sequence[Merged], runs: Sequence[Run], record: Callable[[Run, Outcome], None]
    ) -> None:
        """Call `record` with the outcome of each run, as soon as it can be trusted."""
        reports: dict[Run, dict[str, Outcome]] = {run: {} for run in runs}
        while reports:
            assigned = defaultdict(list)
            for run, given in list(reports.items()):
                wanted = missing_reports(list(given.values()), self._round.f)
                peers = [one for one in self._order(run) if one not in given and one not in self._excluded][:wanted]
                for peer in peers:
                    assigned[peer].append(run)
                if not peers:  # with too few others left, this node's own result is the only one that it can trust
                    record(run, given[self._me] if wanted else accepted(list(given.values()), self._round.f))
                    del reports[run]
            self._requests = {
                peer: asyncio.ensure_future(self._request(peer, merged, own)) for peer, own in assigned.items()
            }
            answers = await asyncio.gather(*self._requests.values(), return_exceptions=True)
            for (peer, own), answer in zip(assigned.items(), answers, strict=True):
                if isinstance(answer, Exception):
                    raise answer
                if isinstance(answer, list) and len(answer) == len(own):
                    for run, outcome in zip(own, answer, strict=True):
                        reports[run][peer] = outcome
                else:
                    self._excluded.add(peer)

    async def _request(self, peer: str, merged: Sequence[Merged], runs: list[Run]) -> list[Outcome]:
        """Return a validator's outcomes, or none if it is gone, too slow, or of a release that does not share runs."""
        if peer == self._me:
            return await self._runner.outcomes(merged, runs)
        timeout_s = GRACE_S + MAX_SLOWDOWN * self._runner.expected_s(len(runs))
        with contextlib.suppress(MeshError, msgspec.ValidationError):
            outcomes = await self._mesh.request(peer, ScoreRuns(self._round_id, runs), timeout_s=timeout_s)
            if all(outcome is None or 0 <= outcome <= SCALE for outcome in outcomes):
                return outcomes
        return []

    def _order(self, run: Run) -> tuple[str, ...]:
        order = self._round.order
        first = int.from_bytes(hashlib.sha256(msgspec.msgpack.encode([self._round_id, run])).digest()[:8]) % len(order)
        return order[first:] + order[:first]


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
    return agreed[0] if agreed else trimmed_median(scores, f) if len(scores) > 2 * f else None
