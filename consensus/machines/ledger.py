"""Mesh-wide rate limits and budgets: a pure state machine that grants leases for nodes to spend from.

An account is the subject of a limit: a model, user, program or run. It can limit four things:

    requests, tokens   Per minute. A grant counts for WINDOW_MS of log time and must be used within SLICE_MS of the
                       request, on the node's clock. So no 60 s window exceeds the limit, despite crashes or elections.
                       Grants are paced, with a burst of a quarter, so that heavy users cannot starve light ones.
    parallel           Concurrent calls. A node leases slots and renews them. A dead node's slots are freed once
                       its last call must have ended.
    money              Per day, per month or in total, with `spent + held <= budget`. A budget lease never expires,
                       and a lost node's lease counts as spent. Clocks only determine the period.

One `Take` requests everything that a node needs and reports its spending. Slot and money amounts are absolute, so loss
and duplication are harmless. `serial` identifies a stale Take.

    log_ms    entry                                              granted in the window, of 100 requests a minute
    1000      Take(a, [Want("model gpt", "requests", 1, 20)])    20
    1100      Take(b, [Want("model gpt", "requests", 1, 9)])     25: a partial grant exhausts the burst
    1200      Take(b, [Want("model gpt", "requests", 1, 4)])     25: nothing granted; retry in 0.4 s
    64500     Take(b, [Want("model gpt", "requests", 1, 4)])      4: the earlier grants have left the window
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from typing import Literal, TypeAlias

import msgspec

from consensus.machines.values import MAX_NAME_LENGTH, Refusal, RefusedByRule, check_text, refuse

MAX_ACCOUNTS = 10_000
MAX_WANTS = 1_000
MAX_NODES = 4_096
MAX_PERIODS = 4
LARGEST = 1 << 50

SLICE_MS = 2_000
#: One minute, plus a grant's lifetime, plus 0.7 s for the 0.1 s resolution of log time and the delay in sending.
WINDOW_MS = 60_000 + SLICE_MS + 700
_CELL_MS = 500
_PERIOD_BITS = 20  # enough for 2,871 years of days
SILENT_MS = 15_000  # budget lease holders report three times per this interval
MIN_BURST = 20  # minimum burst size, capped by the limit
NANO = 1_000_000_000  # money is counted in billionths

Kind: TypeAlias = Literal["requests", "tokens", "parallel", "money"]
By: TypeAlias = Literal["person", "configuration", "server"]
Per: TypeAlias = Literal["day", "month", "ever"]


class Rules(msgspec.Struct, array_like=True, frozen=True):
    """The limits of one account; 0 means unlimited. `money` is in billionths of a dollar per `per`."""

    requests: int = 0
    tokens: int = 0
    parallel: int = 0
    money: int = 0
    per: Per = "ever"

    def over(self, other: Rules) -> Rules:
        """Return these limits, with unset ones filled in from `other`."""
        money, per = (self.money, self.per) if self.money else (other.money, other.per)
        return Rules(
            self.requests or other.requests, self.tokens or other.tokens, self.parallel or other.parallel, money, per
        )

    def within(self, other: Rules) -> Rules:
        """Return these limits, with requests and tokens capped by `other`."""
        requests = min(self.requests or other.requests, other.requests or self.requests)
        tokens = min(self.tokens or other.tokens, other.tokens or self.tokens)
        return Rules(requests, tokens, self.parallel, self.money, self.per)


NONE = Rules()


class Limit(msgspec.Struct, array_like=True, frozen=True, tag="ledger.limit"):
    """Set an account's limits. Empty rules remove them.

    `by` is the source. A person's limits override the configuration, and limits learned from the server cap both.
    """

    account: str
    rules: Rules
    by: By = "person"


class Want(msgspec.Struct, array_like=True, frozen=True):
    """A node's lease request for one account.

    For requests and tokens, `wants` is an additional amount, and nothing is granted unless `need` is available. For
    parallel and money, both are totals, and asking for less returns the surplus. `used` is the number of running calls,
    or the money that this process has spent in `period`.
    """

    account: str
    kind: Kind
    need: int
    wants: int
    used: int = 0
    period: int = 0


class Take(msgspec.Struct, array_like=True, frozen=True, tag="ledger.take"):
    """The command with all of one node's lease requests.

    life: the start time of its process.
    serial: increases with each Take.
    lapse_ms: the longest that its calls can run from now.
    """

    node: str
    life: int
    serial: int
    wants: tuple[Want, ...]
    lapse_ms: int = 0


Command: TypeAlias = Limit | Take


class Limited(msgspec.Struct, array_like=True, frozen=True, tag="limited"):
    """The result of a Limit: the account's effective limits."""

    rules: Rules


class Given(msgspec.Struct, array_like=True, frozen=True):
    """The ledger's response to one lease request (`Want`).

    amount: newly granted (requests, tokens) or held in total (parallel, money).
    wait_ms: the retry delay, if less than `need` was granted.
    most: the money this node could hold if others returned their unspent leases. If too low, the budget is exhausted.
    """

    amount: int
    wait_ms: int = 0
    most: int = 0


class Taken(msgspec.Struct, array_like=True, frozen=True, tag="taken"):
    """The responses to a Take's requests, in order; empty if the Take was stale."""

    given: tuple[Given, ...]


Result: TypeAlias = Limited | Taken | Refusal


class BudgetGrant(msgspec.Struct, array_like=True):
    """One node's budget lease and the log time of its last report. Invariant: spent <= held."""

    life: int
    spent: int = 0
    held: int = 0
    heard_ms: int = 0


class SlotGrant(msgspec.Struct, array_like=True):
    """One node's concurrency slots, leased until log time `lapses_ms`."""

    held: int
    lapses_ms: int


class Period(msgspec.Struct, array_like=True, dict=True):
    """One budget period. `gone` is the amount held by node processes that have ended."""

    gone: int = 0
    purses: dict[str, BudgetGrant] = {}

    @cached_property
    def leased(self) -> int:
        """The sum of all leases. It is not stored; `resize` updates it, so that a Take visits no other node."""
        return sum(lease.held for lease in self.purses.values())

    def resize(self, lease: BudgetGrant, held: int) -> None:
        """Set the amount of one of this period's leases."""
        self.leased += held - lease.held
        lease.held = held

    def held(self) -> int:
        """Return the amount spent or leased."""
        return self.gone + self.leased

    def spent(self) -> int:
        """Return the amount that counts as spent."""
        return self.gone + sum(lease.spent for lease in self.purses.values())

    def settled(self, log_ms: int) -> int:
        """Return the unrecoverable amount: spending plus the leases of unresponsive nodes."""
        silent_ms = log_ms - SILENT_MS
        return self.gone + sum(
            lease.held if lease.heard_ms < silent_ms else lease.spent for lease in self.purses.values()
        )


class Account(msgspec.Struct, array_like=True, dict=True):
    """The limits and usage of one account.

    cells: grants by kind, in half-second buckets of log time, oldest first.
    paces: the token bucket level (in thousandths) and its timestamp, by kind.
    number: a serial number that is never reused.
    """

    configured: Rules = NONE
    ordered: Rules = NONE
    cells: dict[str, list[list[int]]] = {}
    paces: dict[str, tuple[int, int]] = {}
    places: dict[str, SlotGrant] = {}
    periods: dict[int, Period] = {}
    number: int = 0
    learned: Rules = NONE

    @property
    def rules(self) -> Rules:
        """The effective limits."""
        return self.ordered.over(self.configured).within(self.learned)

    @cached_property
    def leased_slots(self) -> int:
        """The sum of all slot leases. Like `next_lapse_ms`, it is not stored, and `_grant_slots` updates it."""
        return sum(lease.held for lease in self.places.values())

    @cached_property
    def next_lapse_ms(self) -> int:
        """A log time before which no slot lease lapses."""
        return min((lease.lapses_ms for lease in self.places.values()), default=LARGEST)


class State(msgspec.Struct, array_like=True):
    """The ledger's snapshot. `nodes` has each node's latest (life, serial); `made` counts the accounts ever created."""

    accounts: dict[str, Account] = {}
    nodes: dict[str, tuple[int, int]] = {}
    made: int = 0


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(State).decode


class Ledger:
    """The open accounts by name. closed: those of ended runs, which only take leases back (run_accounts.py)."""

    def __init__(self) -> None:
        self._state = State()
        self.closed: dict[str, Account] = {}
        self._rules: dict[str, Rules] = {}
        self._spellings: dict[str, tuple[str, ...]] = {}  # account names by their lower case; derived, like `_rules`

    def __len__(self) -> int:
        return len(self._state.accounts)

    def __iter__(self) -> Iterator[tuple[str, Account]]:
        return iter(sorted(self._state.accounts.items()))

    def rules(self, account: str) -> Rules | None:
        """Return an account's effective limits, or None if it has none."""
        return self._rules.get(account)

    def spellings(self, account: str) -> tuple[str, ...]:
        """Return the accounts whose names equal this one regardless of case, sorted."""
        return self._spellings.get(account.lower(), ())

    def period(self, account: str, number: int) -> int:
        """Return the `Want.period` id for a day or month number. A recreated account gets different ids."""
        known = self.find(account)
        return number if known is None else (known.number << _PERIOD_BITS) + number

    def newest(self, node: str) -> tuple[int, int]:
        """Return the (life, serial) of a node's latest Take, or zeros if there is none."""
        return self._state.nodes.get(node, (0, 0))

    def get(self, account: str) -> Account | None:
        """Return an account, which the caller must not modify."""
        return self._state.accounts.get(account)

    def find(self, account: str) -> Account | None:
        """Like `get`, but also return a closed account."""
        return self._state.accounts.get(account) or self.closed.get(account)

    def budget(self, account: str) -> int:
        """Return the money limit of an open or closed account, or 0 without one."""
        return 0 if (known := self.find(account)) is None else known.rules.money

    def rules_for(self, node: str, account: str) -> Rules | None:
        """Like `rules`, but also for a closed account until the node has returned the unspent part of its lease."""
        if (closed := self.closed.get(account)) is None:
            return self._rules.get(account)
        lease = closed.periods.get(self.period(account, 0), Period()).purses.get(node)
        return closed.rules if lease is not None and lease.held > lease.spent else None

    def close(self, account: str) -> None:
        """Close an account if it is open."""
        if account in self._state.accounts:
            self.closed[account] = self._state.accounts.pop(account)
            del self._rules[account]
            self._index(account)

    def reopen(self, account: str) -> None:
        """Open an account if it is closed. It keeps its number, and so its spending."""
        if account in self.closed:
            known = self._state.accounts[account] = self.closed.pop(account)
            self._rules[account] = known.rules
            self._index(account)

    def can_grant(self, log_ms: int, account: str, kind: Kind, need: int) -> bool:
        """Return whether a Take would be granted this many requests or tokens. Changes nothing."""
        known = self._state.accounts.get(account)
        if known is None or not (limit := getattr(known.rules, kind)):
            return True
        trial = Account(cells={kind: [cell.copy() for cell in known.cells.get(kind, ())]}, paces=dict(known.paces))
        return _grant_rate(trial, limit, log_ms, Want(account, kind, need, need)).amount > 0

    def check(self, command: Command) -> Refusal | None:
        """Return the rejection that the command would get in the current state, or None."""
        try:
            self._check(command)
        except RefusedByRule as error:
            return error.refusal
        return None

    def apply(self, log_ms: int, command: Command) -> Result:
        """Apply a command at log time `log_ms`."""
        try:
            self._check(command)
        except RefusedByRule as error:
            return error.refusal
        return self.set_limit(command) if isinstance(command, Limit) else self._take(log_ms, command)

    def dump(self) -> bytes:
        """Serialize the ledger without its closed accounts; empty if it was never used."""
        return _encode(self._state) if self._state != State() else b""

    def restore(self, data: bytes) -> None:
        """Replace the ledger with the result of `dump`. Raises msgspec.DecodeError."""
        self._state = _decode(data) if data else State()
        self._rules = {name: account.rules for name, account in self._state.accounts.items()}
        self._spellings = {}
        for name in self._rules:
            self._index(name)

    def keep_spending(self, later: Ledger, log_ms: int) -> None:
        """Take over the greater spending from a later ledger, which must not be used afterward. The limits stay."""
        self._state.made = max(self._state.made, later._state.made)
        for name, account in (self._state.accounts | self.closed).items():
            if (newer := later.find(name)) is None:
                continue
            if not account.periods:  # such as one that the restore has added; the later leases stay valid
                account.number = newer.number
            for index, period in newer.periods.items():
                # The leases of a recreated account belong to other period ids, so only their spending counts.
                kept = period if newer.number == account.number else Period(gone=period.spent())
                own_index = self.period(name, index % (1 << _PERIOD_BITS))
                if kept.spent() >= account.periods.get(own_index, Period()).spent():
                    account.periods[own_index] = kept
                    for lease in kept.purses.values():
                        lease.heard_ms = min(lease.heard_ms, log_ms)  # log time goes back too

    def _index(self, account: str) -> None:
        names = sorted(name for name in {account, *self._spellings.pop(account.lower(), ())} if name in self._rules)
        if names:
            self._spellings[account.lower()] = tuple(names)

    def _check(self, command: Command) -> None:
        if isinstance(command, Take):
            if len(command.wants) > MAX_WANTS or len(command.node) > MAX_NAME_LENGTH:
                raise refuse("limits", "limit", f"a node may request at most {MAX_WANTS} quota shares per command")
            return
        account, rules = command.account, command.rules
        shown = account[:MAX_NAME_LENGTH]
        if not 0 < len(account) <= MAX_NAME_LENGTH:
            raise refuse(shown, "name", f"the name of a limit must have 1 to {MAX_NAME_LENGTH} characters")
        check_text(shown, account)
        if not all(0 <= amount <= LARGEST for amount in (rules.requests, rules.tokens, rules.parallel, rules.money)):
            raise refuse(shown, "limit", "a limit must be above 0 and below 2**50")
        if rules != NONE and account not in self._state.accounts and len(self) >= MAX_ACCOUNTS:
            raise refuse(shown, "limit", f"there are {MAX_ACCOUNTS} limits already; remove some first")

    def set_limit(self, command: Limit) -> Limited:
        """Apply a Limit without checking it. It opens a closed account."""
        self.reopen(command.account)
        accounts = self._state.accounts
        account = accounts.get(command.account)
        if account is None:
            self._state.made += 1
            account = accounts[command.account] = Account(number=self._state.made)
        match command.by:
            case "person":
                account.ordered = command.rules
            case "configuration":
                account.configured = command.rules
            case "server":
                account.learned = command.rules
        rules = account.rules
        if rules == NONE:
            del accounts[command.account]
            self._rules.pop(command.account, None)
        else:
            self._rules[command.account] = rules
        self._index(command.account)
        return Limited(rules)

    def _take(self, log_ms: int, take: Take) -> Taken:
        nodes = self._state.nodes
        if (take.life, take.serial) <= nodes.get(take.node, (0, 0)):
            return Taken(())
        nodes.pop(take.node, None)
        if len(nodes) >= MAX_NODES:
            del nodes[next(iter(nodes))]
        nodes[take.node] = (take.life, take.serial)
        return Taken(tuple(self._grant(log_ms, take, want) for want in take.wants))

    def _grant(self, log_ms: int, take: Take, want: Want) -> Given:
        account = self._state.accounts.get(want.account)
        if account is None:
            if want.kind != "money" or (closed := self.closed.get(want.account)) is None:
                return Given(want.wants)  # the limit was just removed
            return _grant_budget(closed, None, log_ms, take, want)
        limit = getattr(self._rules[want.account], want.kind)
        if want.kind == "money":
            return _grant_budget(account, limit, log_ms, take, want)
        if not limit:
            return Given(want.wants)
        if want.kind == "parallel":
            return _grant_slots(account, limit, log_ms, take, want)
        return _grant_rate(account, limit, log_ms, want)


def _grant_rate(account: Account, limit: int, log_ms: int, want: Want) -> Given:
    """Grant as many requests or tokens as the sliding window and pacing allow."""
    cells = account.cells.setdefault(want.kind, [])
    while cells and (cells[0][0] + 1) * _CELL_MS <= log_ms - WINDOW_MS:
        del cells[0]
    room = limit - sum(amount for _, amount in cells)
    need = max(1, want.need)
    burst = 1000 * max(limit // 4, min(limit, MIN_BURST))
    level, since_ms = account.paces.get(want.kind, (burst, log_ms))
    level = min(burst, level + (log_ms - since_ms) * limit // 60)
    if room < need:
        account.paces[want.kind] = (min(level, 0), log_ms)  # no burst when capacity frees up
        return Given(0, _ms_until_free(cells, need - room, log_ms))
    lacking = min(1000 * need, burst) - level
    if lacking > 0:
        account.paces[want.kind] = (level, log_ms)
        return Given(0, 1 + lacking * 60 // limit)
    amount = max(need, min(want.wants, room, level // 1000))
    account.paces[want.kind] = (level - 1000 * amount, log_ms)
    cell = log_ms // _CELL_MS
    if cells and cells[-1][0] == cell:
        cells[-1][1] += amount
    else:
        cells.append([cell, amount])
    return Given(amount)


def _ms_until_free(cells: list[list[int]], missing: int, log_ms: int) -> int:
    """Return the milliseconds until `missing` units have left the window."""
    for cell, amount in cells:
        missing -= amount
        if missing <= 0:
            return max(1, (cell + 1) * _CELL_MS + WINDOW_MS - log_ms)
    return WINDOW_MS  # the request exceeds the limit itself


def _grant_slots(account: Account, limit: int, log_ms: int, take: Take, want: Want) -> Given:
    """Grant, renew or release a node's concurrency slots."""
    slots = account.places
    if account.next_lapse_ms <= log_ms:
        for node in [node for node, each in slots.items() if each.lapses_ms <= log_ms]:
            account.leased_slots -= slots.pop(node).held
        del account.next_lapse_ms
    before = slots[take.node].held if take.node in slots else 0
    others = account.leased_slots - before
    slots.pop(take.node, None)
    room = max(0, limit - others)
    held = min(want.wants, room)
    if held > before:  # take half of the free slots, leaving some for other nodes
        held = min(held, max(want.need, before + (room - before) // 2))
    held = max(held, want.used)
    account.leased_slots = others + held
    if held:
        slots[take.node] = SlotGrant(held, log_ms + take.lapse_ms)
        account.next_lapse_ms = min(account.next_lapse_ms, log_ms + take.lapse_ms)
    return Given(held, 0 if held >= want.need else 1)


def _grant_budget(account: Account, budget: int | None, log_ms: int, take: Take, want: Want) -> Given:
    """Resize a node's budget lease. Reported spending counts even if it exceeds the lease. budget: None if closed."""
    period = _period(account, want.period)
    lease = period.purses.get(take.node)
    if lease is None or lease.life != take.life:
        if lease is not None:
            period.gone += lease.held  # the previous process may have spent all of it
            period.resize(lease, 0)
        lease = period.purses[take.node] = BudgetGrant(take.life)
    lease.spent = max(lease.spent, want.used)
    period.resize(lease, max(lease.held, lease.spent))
    lease.heard_ms = log_ms
    if want.wants <= lease.held:
        period.resize(lease, max(want.wants, lease.spent))
        return Given(lease.held)
    if budget is None:
        return Given(lease.held, 1, LARGEST)  # it may reopen before the node asks again
    if not budget:
        period.resize(lease, want.wants)
        return Given(lease.held)
    room = max(0, budget - period.held())
    more = want.need - lease.held
    if more <= room:
        # Leases shrink with the remaining budget, which limits the loss when a node dies.
        period.resize(lease, lease.held + max(more, min(want.wants - lease.held, room // 8)))
        return Given(lease.held)
    return Given(lease.held, 1, budget - (period.settled(log_ms) - lease.spent))


def _period(account: Account, index: int) -> Period:
    periods = account.periods
    if index not in periods:
        periods[index] = Period()
        if len(periods) > MAX_PERIODS:
            oldest = min(each for each in periods if each != index)
            del periods[oldest]
    return periods[index]
