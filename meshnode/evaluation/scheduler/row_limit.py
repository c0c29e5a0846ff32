"""Limits an evaluation's rows in flight to what the models' limits can serve. No I/O and no clock.

A row that only queues for quota holds a worker slot that other work could use, and its finished requests are lost if
the run stops. As in TCP Vegas (Brakmo 1995), queueing delay is the signal: a row that mostly waited is not replaced,
and any other is replaced by two. A short queue remains, so the models' limits are still used in full.
"""

from __future__ import annotations

from consensus.machines.ledger import Ledger
from meshnode.programs.tasks.result import TaskReply

MIN_ROWS = 2
MIN_FIRST_ROWS = 8
FIRST_ROWS_S = 10.0  # at first, start as many rows as the tightest limit admits requests in this time
TOLERATED_WAIT_S = 2.0


def first_limit(ledger: Ledger, program: str) -> int | None:
    """Return the initial limit, or None if no request rate that could apply to the program is limited."""
    rates = [
        account.rules.requests
        for name, account in ledger
        if account.rules.requests and (name.startswith(("model ", "server ")) or name == f"program {program}")
    ]
    return max(MIN_FIRST_ROWS, int(min(rates) * FIRST_ROWS_S / 60)) if rates else None


def next_limit(limit: int | None, *, in_flight: int, slots: int, reply: TaskReply) -> int | None:
    """Return the limit after a reply; None for none. in_flight: the other rows."""
    if reply.waited_s > max(TOLERATED_WAIT_S, reply.seconds - reply.waited_s):
        return max(MIN_ROWS, in_flight if limit is None else min(limit, in_flight))
    return None if limit is None or limit >= 2 * slots else limit + 1
