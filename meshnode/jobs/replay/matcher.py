"""Finds the recorded response that a request may get, and explains why the first new request got none.

An exact match is preferred to a masked one. If only a random code tells two requests apart, as in "look up order CODE",
it may identify something at the server, so neither matches through a mask. A response whose original caller has not
claimed it within a second goes to another caller of an identical request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress

from channels.text import readable
from meshnode.detached.repointed_models import Fingerprints
from meshnode.errors import MeshError
from meshnode.evaluation.stored_row import to_stored_row
from meshnode.jobs.attempt import Attempt, ReplayReport
from meshnode.jobs.replay import difference
from meshnode.jobs.replay.journal import Journal
from meshnode.jobs.replay.own_values import FILE_KIND, OwnValue
from meshnode.jobs.replay.replaced_servers import ReplacedServers
from meshnode.jobs.replay.request_keys import RequestKey
from meshnode.jobs.replay.rows import RowCodec
from meshnode.jobs.replay.same_servers import STAND_IN, SameServers, base_of
from meshnode.models.request_types import Answer, Call
from meshnode.storage.runs import Finished

MAX_RECENT = 4096
MAX_COMPARED = 512  # unused rows among which the nearest is sought
COMPARED_AT_ONCE = 32
FILE_CLOCK_S = 0.01  # a file's time lags behind the clock by up to this much


class Matcher:
    """Hands out an attempt's recorded responses, and counts them in `report`.

    upstreams_of: returns the upstream models behind a name in the mesh. claim_s: how long a response is left to its
    own caller. new_in_a_row: the new responses since the last replayed one.
    """

    def __init__(
        self,
        attempt: Attempt,
        journal: Journal,
        codec: RowCodec,
        report: ReplayReport,
        upstreams_of: Callable[[str], Awaitable[set[str]]],
        same_servers: SameServers,
        replaced: ReplacedServers,
        *,
        claim_s: float,
    ) -> None:
        self.new_in_a_row = 0
        self._is_exact = attempt.exact_replay
        self._journal = journal
        self._codec = codec
        self._report = report
        self._upstreams_of = upstreams_of
        self._same_servers = same_servers
        self._replaced = replaced
        self._bases: set[str] | None = None  # those of a sample of the recorded responses
        self._sampling = asyncio.Lock()
        self._claim_s = claim_s
        self._upstreams: dict[str, set[str]] = {}  # by model, as of its first replayed request
        self._recent: dict[bytes, int] = {}  # row indexes, until the client's cache surely has their responses
        self._checkpoint_at = attempt.checkpoint_at
        self._first_miss: tuple[RequestKey, str] | None = None  # and why a matching row was rejected

    async def find(self, key: RequestKey) -> Answer | None:
        """Return a recorded response, with this attempt's own values. Raises MeshError if a row cannot be read."""
        found = await self._find(key)
        if isinstance(found, str) and self._report.recorded:
            for server in await self._same_servers.of(key, await self._recorded_bases()):
                if isinstance(found, str):
                    found = await self._find(key.at(server)) or found
        if not isinstance(found, str):
            return found
        if self._first_miss is None and self._report.replayed < self._report.recorded:
            self._first_miss = key, found
        return None

    async def _recorded_bases(self) -> set[str]:
        async with self._sampling:
            if self._bases is None:
                rows = await self._journal.sample(COMPARED_AT_ONCE)
                self._bases = {base_of(self._codec.decode(row).server) for row in rows}
        return self._bases

    async def _find(self, key: RequestKey) -> Answer | str:
        """Return a recorded response, or else why a matching row was rejected, if one was."""
        journal, report, rejection = self._journal, self._report, ""
        while (claimed := await self._claim(key)) is not None:
            index, is_counted = claimed
            row = await journal.read(index)
            recording = self._codec.decode(row)
            is_masked = not row.digest.startswith(key.exact) and row.digest.endswith(key.masked)
            body: bytes | None = recording.response.body
            if is_masked:
                body = recording.response.with_values(recording.values, key.values, key.call.body)
            if not recording.is_usable:
                if is_counted:
                    report.recorded -= 1
            elif is_counted and self._may_be_in_checkpoint(key, row):
                pass  # it stays unused, so its replacement counts as possibly paid again
            elif index < journal.first_new_index and (
                change := await self._change(key.call.model, recording.upstreams)
            ):
                rejection = f"row {index}, but {change}"
            elif recording.values and not is_masked and _has_replaced_file(recording.values, key.values):
                rejection = f"row {index}, but its uploaded file had other content"
            elif body is None:
                rejection = f"row {index}, but its response depends on the earlier id or folder"
            else:
                if is_counted:
                    report.replayed += 1
                    if is_masked:
                        report.masked += 1
                    self.new_in_a_row = 0
                if index < journal.first_new_index:
                    await self._replaced.check(recording.fingerprints)
                return recording.answer(body)
            self._recent.pop(key.raw + key.caller, None)
        return rejection

    def _may_be_in_checkpoint(self, key: RequestKey, row: Finished) -> bool:
        """Return whether a script's kept files may have a row's sample already, so that it wants a further one."""
        if not self._checkpoint_at or not key.is_sample:
            return False
        return (to_stored_row(row).at or 0.0) < self._checkpoint_at + FILE_CLOCK_S

    def remember(self, key: RequestKey, index: int) -> None:
        """Give a row to the requests that race for the same entry of the client's cache."""
        if key.is_cached:
            self._recent[key.raw + key.caller] = index
            if len(self._recent) > MAX_RECENT:
                del self._recent[next(iter(self._recent))]

    async def origin_of(self, call: Call, response: Answer) -> tuple[list[str], Fingerprints]:
        """Return the upstream models and servers behind a new response. A group's endpoint names its member."""
        member = response.endpoint.partition("/")[2] or call.model
        if await self._same_servers.is_stand_in(member):
            return [STAND_IN], {}
        upstreams = sorted(await self._upstreams_of(member) or await self._upstreams_of(call.model))
        return upstreams, await self._replaced.to_record(member)

    def _hashes(self, key: RequestKey) -> Iterator[bytes]:
        yield key.exact
        if self._journal.has_legacy_rows:
            yield from key.legacy
        yield from key.labeled
        if key.values and not self._is_exact:
            # Where only their codes tell requests apart, each code may stand for something that the server looks up.
            has_code = any(one.kind.startswith("code") for one in key.values)
            if not (has_code and key.masked in self._journal.ambiguous):
                yield key.masked

    async def _claim(self, key: RequestKey) -> tuple[int, bool] | None:
        """Return the index of a matching row, and whether this is the first use of an earlier attempt's."""
        journal = self._journal
        for caller in (key.caller, b""):
            if key.is_cached and (index := self._recent.get(key.raw + key.caller)) is not None:
                return index, False
            for request in self._hashes(key):
                if (index := journal.claim(request + caller)) is not None:
                    self._claim_s = self._claim_s if caller else 0.0
                    self.remember(key, index)
                    return index, index < journal.first_new_index
            if not any(map(journal.has, self._hashes(key))):
                break
            # Another caller got this response. It will claim it shortly, unless the script has been restructured.
            await asyncio.sleep(self._claim_s)
        return None

    async def _change(self, model: str, upstreams: Sequence[str]) -> str:
        """Return how a model has changed since a response. While it is unavailable, it counts as unchanged."""
        if STAND_IN in upstreams:
            return "" if await self._same_servers.is_stand_in(model) else f"{STAND_IN} answered it"
        if upstreams and model not in self._upstreams:
            self._upstreams[model] = await self._upstreams_of(model)
        if not (current := self._upstreams.get(model)) or current.issuperset(upstreams):
            return ""
        return f"{' or '.join(upstreams)} answered it, and {model} is now {' or '.join(sorted(current))}"

    async def explain(self) -> None:
        """Put the first new request's difference into the report."""
        if self._first_miss is None:
            return
        key, rejection = self._first_miss
        if rejection:
            self._report.difference = readable(f"the first new request matches {rejection}")
            return
        lines = self._lines(self._codec.hide(key.call.body.decode(errors="replace")), key.values, key.server)
        with suppress(MeshError):
            if (row := await self._nearest(lines)) is not None:
                diff = await asyncio.to_thread(difference.unified_diff, self._lines_of(row), lines)
                heading = f"the first new request (+) differs from the nearest unused one, row {row.index} (-)"
                unseen = "only in its API, or in the form of an id or folder"
                self._report.difference = readable("\n".join([heading, *(diff or [unseen])]))

    async def _nearest(self, lines: list[str]) -> Finished | None:
        def nearest(rows: list[Finished]) -> list[Finished]:
            return [max(rows, key=lambda row: difference.similarity(lines, self._lines_of(row)))]

        indexes, found = self._journal.unused(MAX_COMPARED), list[Finished]()
        for first in range(0, len(indexes), COMPARED_AT_ONCE):
            rows = await asyncio.gather(*map(self._journal.read, indexes[first : first + COMPARED_AT_ONCE]))
            found = await asyncio.to_thread(nearest, [*found, *rows])
        return found[0] if found else None

    def _lines_of(self, row: Finished) -> list[str]:
        recording = self._codec.decode(row)
        return self._lines(self._codec.request_of(row), recording.values, recording.server)

    def _lines(self, request: str, values: Sequence[OwnValue], server: str) -> list[str]:
        lines = difference.lines_of(request, () if self._is_exact else values)
        return [f"server: {self._codec.hide(server)}", *lines] if server else lines


def _has_replaced_file(recorded: Sequence[OwnValue], new: Sequence[OwnValue]) -> bool:
    """Return whether an id now stands for other content, as it can if the script has chosen the id."""
    kinds = {one.text: one.kind for one in recorded if one.kind.startswith(FILE_KIND)}
    return any(kinds.get(one.text, one.kind) != one.kind for one in new)
