"""Learns which prefixes of a job's prompts are worth caching at one model.

Claude caches only what is marked, and charges extra for writing it, so writes must earn their cost. GPT writes every
whole prompt anyway, at such a charge, so further marks within it are free.

Marks go only where the job has repeated itself within the lifetime of the vendor's cache: on the last message that a
request shares with an earlier one, and at the end of a continued conversation. One request writes a new prefix while
the others wait, so that the surcharge is paid once.

With Claude, a second request then goes alone, to confirm that the prefix is read. New prefixes are marked only while
the savings, plus 1.5 % of the input's cost, cover the surcharges. GPT is told to skip its own writes once 32 prompts in
a row were never read, until a conversation continues. That happens only on the flex tier, where a wrong guess costs no
more than the standard price.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from dataclasses import dataclass, field

from meshnode.jobs.economy.prompts import Prefix, Prompt
from meshnode.models.request_types import Answer, Usage

CLAUDE_LIFETIME_S, GPT_LIFETIME_S = 300.0, 1800.0
WRITE_SURCHARGE, READ_DISCOUNT = 0.25, 0.9  # relative to the input price
ALLOWANCE = 0.015  # the share of the input's cost that unread writes may add
MAX_CREDIT_PROMPTS = 32  # earlier savings pay for only so many new experiments
UNREAD_AFTER = 32  # whole prompts in a row that GPT has written, with none continued or repeated
GPT_MIN_TOKENS = 1024
BYTES_PER_TOKEN = 4
MAX_PREFIXES = 50_000


@dataclass
class _Entry:
    """The history of a prefix. Times are on the loop's clock.

    whole_tokens: its length, if it was an entire prompt and has been answered. writing: set when its write has ended.
    """

    seen_at: float
    cached_at: float = -math.inf
    was_whole: bool = False
    whole_tokens: int = 0
    writing: asyncio.Event | None = None


@dataclass
class Plan:
    """The marks of one request.

    expects_read: one of them is cached. writes: the entries that it has to write. debit: their expected surcharge.
    usual_cached: the tokens that GPT would have read without marks. skips_end: GPT need not write the whole prompt.
    """

    began_at: float
    is_claude: bool
    marks: list[Prefix] = field(default_factory=list)
    entries: list[_Entry] = field(default_factory=list)
    writes: list[_Entry] = field(default_factory=list)
    end: _Entry | None = None
    expects_read: bool = False
    debit: float = 0.0
    usual_cached: int = 0
    skips_end: bool = False

    def without_marks(self, usage: Usage) -> tuple[int, int]:
        """Return the tokens that the script's own request would have read from the cache and written to it."""
        is_cached = usage.cached or self.skips_end or (usage.details is not None and usage.details.written)
        if self.is_claude or not is_cached or usage.prompt < GPT_MIN_TOKENS:
            return 0, 0
        return self.usual_cached, max(0, usage.prompt - self.usual_cached)


class CacheMarks:
    """The prefixes that one attempt has sent to one model. is_rejected: its server does not accept marks."""

    def __init__(self, *, is_claude: bool) -> None:
        self.is_claude, self.is_rejected = is_claude, False
        self._lifetime_s = CLAUDE_LIFETIME_S if is_claude else GPT_LIFETIME_S
        self._entries: dict[int, _Entry] = {}  # least recently seen first
        self._credit = 0.0  # in input tokens; while it is negative, Claude gets no new writes
        self._unread = 0
        self._is_doubtful = is_claude  # until a read succeeds, others wait for it, since each miss is a write

    async def plan(self, prompt: Prompt, wait_s: float) -> Plan:
        """Choose a request's marks, after waiting for another request that writes its prefix. Call `finish` later."""
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while (writing := self._awaited_write(prompt)) is not None:
                    await writing.wait()
        plan = Plan(now := asyncio.get_running_loop().time(), self.is_claude)
        if self.is_rejected:
            return plan
        shared = [(one, entry) for one in prompt.prefixes if (entry := self._live(one, now))]
        cached = [one for one, entry in shared if now - entry.cached_at < self._lifetime_s][-1:]
        is_continued = any(entry.was_whole for _, entry in shared)
        wanted = prompt.prefixes[-1:] if is_continued else []
        wanted += [one for one, _ in shared[-1:]]
        if prompt.has_moved_instructions and not self.is_claude:
            wanted += prompt.prefixes[:1]  # so all prompts match
        cached_bytes = cached[0].size_bytes if cached else 0
        new = {one for one in wanted if one.size_bytes > cached_bytes and (self._credit >= 0 or not self.is_claude)}
        for one in prompt.prefixes:
            entry = self._live(one, now) or _Entry(now)
            self._entries.pop(one.key, None)
            entry.seen_at, plan.end, self._entries[one.key] = now, entry, entry
            plan.usual_cached = entry.whole_tokens or plan.usual_cached
            if one in new or one in cached:
                plan.marks.append(one)
                plan.entries.append(entry)
            if (one in new or (one in cached and self._is_doubtful)) and entry.writing is None:
                entry.writing = asyncio.Event()
                plan.writes.append(entry)
        while len(self._entries) > MAX_PREFIXES:
            del self._entries[next(iter(self._entries))]
        if plan.end is not None:
            plan.end.was_whole = True
        if new:
            plan.debit = WRITE_SURCHARGE * (plan.marks[-1].size_bytes - cached_bytes) / BYTES_PER_TOKEN
            self._credit -= plan.debit
        if is_continued:
            self._unread = 0
        plan.expects_read, plan.skips_end = bool(cached), self._unread >= UNREAD_AFTER
        return plan

    def finish(self, plan: Plan, response: Answer | None) -> None:
        """Let the waiting requests go on, because a response has begun or the request has failed."""
        for entry in plan.writes:
            if entry.writing is not None:
                entry.writing.set()
                entry.writing = None
        if response is None or response.status >= 400:
            self._credit += plan.debit
            return
        for entry in plan.entries:
            entry.cached_at = max(entry.cached_at, plan.began_at)
        response.when_read(lambda _, usage: self._learn(plan, usage if usage and usage.money != 0 else Usage()))

    def _learn(self, plan: Plan, usage: Usage) -> None:
        """Account for what the vendor has really read and written."""
        written = 0 if usage.details is None else usage.details.written
        gain = READ_DISCOUNT * usage.cached - WRITE_SURCHARGE * written + ALLOWANCE * usage.prompt
        self._credit += plan.debit + min(gain, max(0.0, MAX_CREDIT_PROMPTS * usage.prompt - self._credit))
        if self.is_claude and plan.expects_read:
            self._is_doubtful = bool(written and not usage.cached)
            if self._is_doubtful:
                for entry in plan.entries:
                    entry.cached_at = -math.inf  # the cache has missed, so the next mark counts as a new write
        elif not self.is_claude and plan.end is not None and usage.prompt >= GPT_MIN_TOKENS:
            plan.end.whole_tokens = usage.prompt
            if written:
                self._unread += 1

    def _live(self, prefix: Prefix, now: float) -> _Entry | None:
        entry = self._entries.get(prefix.key)
        return entry if entry is not None and now - entry.seen_at < self._lifetime_s else None

    def _awaited_write(self, prompt: Prompt) -> asyncio.Event | None:
        entries = (self._entries.get(one.key) for one in reversed(prompt.prefixes))
        return next((entry.writing for entry in entries if entry is not None and entry.writing is not None), None)
