"""Prepares the recorded responses of an earlier job for a job that reuses them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable

from msgspec.structs import replace

from meshnode.account import Account
from meshnode.evaluation.stored_row import account_of, with_account
from meshnode.jobs.reader import JobReader
from meshnode.jobs.replay.notes import choice_pages
from meshnode.storage.copies import Delta
from meshnode.storage.runs import Finished


async def reused_deltas(job: JobReader) -> AsyncIterator[Delta]:
    """Yield the writes that copy a job's responses, and the choices that led to its requests."""
    async for rows in job.responses():
        yield Delta(rows=reused_rows(rows))
    for page in await choice_pages(job.part):
        yield Delta(parts=[page])


def reused_rows(rows: Iterable[Finished]) -> list[Finished]:
    """Return the successful responses, at no cost: the earlier job has paid for them."""
    return [_free(row) for row in rows if not row.failed]


def _free(row: Finished) -> Finished:
    uses = (account_of(row) or Account()).uses
    return with_account(row, Account([replace(use, priced=use.answered, money=0) for use in uses]))
