"""One node's quota and budget leases on the mesh's limits. No I/O: callers pass in the time.

A request declares its worst-case usage as a `Charge`. If the node's leases cover it, it is admitted without a network
round trip. Otherwise it queues, and a `Take` requests quota from the replicated ledger for the whole queue plus the
demand expected in the next few seconds.

    entered = shares.enter(now_s, charge)           True: admitted; False: queued
    take = shares.next_take(now_s)                  propose it at `due_s`, one at a time
    freed, refused = shares.taken(now_s, answer)    admitted and rejected charges; answer None: outcome unknown
    freed = shares.leave(now_s, charge, …)          a request finished or stopped waiting

Invariants: quota is used within SLICE_S of requesting it; `spent + reserved <= held`; while a request is queued, a Take
is in flight or scheduled.

If three Takes in a row each need over a second, as on a slow disk, grants would expire before they arrive. They then
last a second beyond that latency. A delay that all grants share shifts their use without crowding it; only when the
delay ends can a minute's usage exceed a rate limit, by the grants of those extra seconds.

Unused quota expires but still counts against its limit. A request is therefore parked, with nothing leased for it,
until the local ledger replica shows room in all its accounts. `turns` makes other nodes leave that room.

Budget leases outlive the process. The amount that a crash would charge is checkpointed a little in advance, so that few
requests cause a write. After a restart the node resumes in the same epoch: interrupted requests count at their
`Charge.if_lost`, and the rest is released.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import accumulate, takewhile
from typing import Protocol

from consensus.machines.ledger import SILENT_MS, SLICE_MS, Given, Kind, Per, Rules, Take, Taken, Want
from meshnode.models.limits.leases import WINDOWED, AccountLeases, BudgetLease, Charge
from meshnode.models.limits.turns import TICKET_AFTER_S, TICKET_S, TicketQueue

SLICE_S = SLICE_MS / 1000
SOON_S = 0.02  # minimum interval between Takes while they are fully granted
AGAIN_S = 0.25  # interval otherwise, so a busy node writes up to four times a second
LONGEST_S = 1.0  # interval when quota is scarce; kept short because the limit may be raised
HEARTBEAT_S = SILENT_MS / 3000  # heartbeat interval while budget is reserved
IDLE_S = 2.0  # idle time after which slots and budget are released
MONEY_S = 4.0  # a budget lease is sized to last this long
_USABLE_S = 1.0  # a grant stays valid for at least this long after the usual latency
_LOOKAHEAD_S = 2.0  # a small request is not parked if there is room this soon
_FIRST_S = 0.25  # shortest window for estimating demand
_MAX_LEASED_AHEAD = 64  # requests of one caller to lease for, assuming that they resemble its first
_BURST_FACTOR = 16  # a budget lease has room for this many times its reservations
_BURST_PARTS = 256  # unless that is more than 1/256 of the budget
_CHECKPOINT_STEPS = 8  # each checkpoint covers at most 1/8 of the remaining lease
#: Serial number jump that exceeds any Take still in flight from a previous process.
_SERIAL_JUMP = 1 << 20

_NOTHING: frozenset[str] = frozenset()


class CheckpointStore(Protocol):
    """Storage for the amount that a crash would charge a node. Writes must survive a process crash."""

    def keep(self, account: str, period: int, money: int, inherited: int = 0) -> bool:
        """Record the amount for an account and period, and its part from earlier. False if the write fails."""
        ...

    def drop(self, account: str) -> None:
        """Delete the records of an account whose limit was removed."""
        ...


class Shares:
    """All leases of one node. rules: returns an account's limits. period: returns its current budget period.

    The epoch must exceed that of the node's earlier processes, unless it resumes the last one. In that case
    `before` is the spending in `checkpoints`, by account and period. longest_call_s: maximum request duration.
    can_grant: whether the ledger would grant (account, kind, amount), the given seconds after its latest entry.
    leased: what the ledger has leased to this node for (account, period, epoch).
    """

    def __init__(
        self,
        node: str,
        epoch: int,
        rules: Callable[[str], Rules | None],
        period: Callable[[str, Per], int],
        *,
        longest_call_s: float = 600.0,
        checkpoints: CheckpointStore | None = None,
        before: Mapping[tuple[str, int], int] | None = None,
        can_grant: Callable[[str, Kind, int, float], bool] = lambda *_: True,
        leased: Callable[[str, int, int], int] = lambda *_: 0,
    ) -> None:
        self.turns = TicketQueue(node)
        self._can_grant = can_grant
        self._leased = leased
        self.waiting: dict[Charge, None] = {}
        self.due_s = math.inf  # when to call `next_take`
        self.longest_call_s = longest_call_s
        self._node = node
        self._epoch = epoch
        self._rules = rules
        self._period = period
        self._shares: dict[str, AccountLeases] = {}
        self._serial = 0
        self._pending_take: Take | None = None
        self._last_take_s = -math.inf
        self._latencies_s = deque([0.0] * 3, maxlen=3)  # of the last Takes that were answered
        self._lease_s = SLICE_S  # lifetime of the last Take's grants
        self._checkpoints = checkpoints
        for (account, number), spent in sorted((before or {}).items()):
            self._shares.setdefault(account, AccountLeases(account)).budget_for(number, spent)
            self.due_s = -math.inf  # release the unspent remainder immediately

    def enter(self, now_s: float, charge: Charge) -> bool:
        """Admit a request and return True, or queue it behind others waiting for the same accounts."""
        if self.try_enter(now_s, charge):
            return True
        self.waiting[charge], charge.queued_s = None, now_s
        self._schedule(self._next_take_s(now_s, charge))
        return False

    def try_enter(self, now_s: float, charge: Charge) -> bool:
        """Admit a request if it need not wait, and return whether it was admitted."""
        short = {each.lacks[0] for each in self.waiting if each.lacks is not None} if self.waiting else _NOTHING
        return short.isdisjoint(charge.accounts) and self._try_admit(now_s, charge)

    def show_interest(self, now_s: float, account: str, rules: Rules) -> None:
        """Report to the ledger soon, so that other nodes see that this one is about to use a budget."""
        share = self._leases(account)
        share.budget_for(self._open_period(share, rules))
        share.used_s = now_s
        self._schedule(max(now_s, self._last_take_s + SOON_S))

    def too_large(self, charge: Charge) -> str | None:
        """Return an account whose token limit the charge can never fit."""
        for account in charge.accounts:
            if (rules := self._rules(account)) is not None and 0 < rules.tokens < charge.least:
                return account
        return None

    def use_of(self, account: str, period: int) -> BudgetLease | None:
        """Return this node's use of a budget, which the ledger may not have seen yet."""
        share = self._shares.get(account)
        return None if share is None else share.budgets.get(period)

    def running(self, account: str) -> int:
        """Return the number of this node's requests in flight for an account."""
        share = self._shares.get(account)
        return 0 if share is None else share.running

    def used_up(self, now_s: float, charge: Charge) -> str | None:
        """Return an account whose budget cannot cover the charge, according to a recent grant."""
        for account in charge.accounts:
            share = self._shares.get(account)
            if share is None or now_s >= share.most_s + LONGEST_S or self._rules(account) is not share.most_of:
                continue
            if share.budget is not None and share.budget.spent + charge.money > share.most:
                return account
        return None

    def left(self, account: str) -> int:
        """Return the last known remainder of an account's budget."""
        share = self._shares.get(account)
        return 0 if share is None or share.budget is None else max(0, share.most - share.budget.spent)

    def leave(self, now_s: float, charge: Charge, *, tokens: int = 0, money: int = 0) -> list[Charge]:
        """Settle a finished or abandoned request, and return the charges admitted as a result."""
        if charge.entered is None:
            self.waiting.pop(charge, None)
        else:
            for share, budget in zip(charge.entered, charge.budgets, strict=True):
                share.running -= 1
                share.used_s = now_s
                if budget is not None:
                    budget.reserved -= charge.money
                    budget.last_reservation = charge.money
                    budget.if_lost -= charge.if_lost
                    budget.spent += money
                    if budget.spent + budget.if_lost > budget.checkpointed:
                        self._checkpoint(share, budget)
                    if budget.held - budget.spent - budget.reserved > share.most_spare:
                        self._schedule(max(now_s + SOON_S, self._last_take_s + AGAIN_S))
                if tokens > charge.tokens:
                    share.slices["tokens"].owe(now_s, tokens - charge.tokens)
            charge.entered = None
            self._schedule(now_s + IDLE_S)
        freed = self._admit(now_s) if self.waiting else []
        if self.waiting and self._pending_take is None and self.due_s == math.inf:
            self._schedule(self._next_take_s(now_s, next(iter(self.waiting))))  # the queue may have a new head
        return freed

    def next_take(self, now_s: float) -> Take | None:
        """Return the next lease request, whose result must go to `taken`. If None, call `look` instead."""
        assert self._pending_take is None, "a Take is already in flight"
        self.due_s = math.inf
        waiting = self._unparked(now_s)
        has_parked = any(charge.parked for charge in self.waiting)
        wants: list[Want] = []
        for share in list(self._shares.values()):
            rules = self._rules(share.account)
            if rules is None:
                if not share.running and all(share.account not in charge.accounts for charge in self.waiting):
                    del self._shares[share.account]  # its limit was removed
                    if share.budgets and self._checkpoints is not None:
                        self._checkpoints.drop(share.account)
                continue
            wants += self._wants(now_s, share, rules, waiting.get(share.account, []))
        if not wants and not has_parked:  # an empty Take advances log time, which makes room
            return None
        self._serial += 1
        self._lease_s = max(SLICE_S, min(self._latencies_s) + _USABLE_S)
        lapse_ms = int((self.longest_call_s + self._lease_s + 1) * 1000)
        self._pending_take = Take(self._node, self._epoch, self._serial, tuple(wants[:1000]), lapse_ms)
        self._last_take_s = now_s
        return self._pending_take

    def overtake(self, epoch: int, serial: int) -> None:
        """Advance past the ledger's newest epoch and serial for this node, so that the next Take is accepted."""
        if epoch > self._epoch:
            self._epoch = epoch + 1
        elif epoch == self._epoch:
            self._serial = max(self._serial, serial + _SERIAL_JUMP)

    def end(self) -> None:
        """Make the next Take release all unused quota, for shutdown."""
        for share in self._shares.values():
            share.used_s = -math.inf

    def look(self, now_s: float) -> list[Charge]:
        """Admit and return the queued charges that need no new grant, e.g. because a limit was removed."""
        freed = self._admit(now_s)
        if self.waiting:
            self._schedule(now_s + LONGEST_S)
        return freed

    def taken(self, now_s: float, answer: Taken | None) -> tuple[list[Charge], list[Charge]]:
        """Apply the last Take's result (None if unknown). Return the admitted and the rejected charges."""
        take, self._pending_take = self._pending_take, None
        assert take is not None, "no Take is in flight"
        if answer is not None:
            self._latencies_s.append(now_s - self._last_take_s)
        for want, given in zip(take.wants, answer.given if answer is not None else (), strict=False):
            share = self._shares.get(want.account)
            if share is not None:
                self._apply_grant(now_s, share, want, given)
        freed = self._admit(now_s)
        refused: list[Charge] = []
        while spent := [charge for charge in self.waiting if self.used_up(now_s, charge) or self.too_large(charge)]:
            for charge in spent:
                del self.waiting[charge]
            refused += spent
            freed += self._admit(now_s)  # re-evaluate the charges queued behind them
        self._collect_tickets(now_s)
        if self.waiting:
            pause_s = 0.0 if answer is not None and len(answer.given) == len(take.wants) else AGAIN_S
            self._schedule(max(now_s + pause_s, min(self._next_take_s(now_s, charge) for charge in self.waiting)))
        elif answer is None or any(map(_has_spare, self._shares.values())):
            self._schedule(now_s + IDLE_S)
        elif any(share.budget is not None and share.budget.reserved for share in self._shares.values()):
            self._schedule(now_s + HEARTBEAT_S)
        return freed, refused

    def _unparked(self, now_s: float) -> dict[str, list[Charge]]:
        """Park the queued charges that exceed a limit's remaining quota, and return those ahead by account."""
        self._collect_tickets(now_s)
        waiting: dict[str, list[Charge]] = {}
        blocked: set[str] = set()
        for charge in self.waiting:
            charge.parked = None
            if not blocked.isdisjoint(charge.accounts):
                continue
            # Only the first charge of an account determines the least that must be granted.
            if any(account not in waiting for account in charge.accounts):
                charge.parked = self._without_room(now_s, charge)
            if charge.parked is None:
                for account in charge.accounts:
                    waiting.setdefault(account, []).extend([charge] * min(1 + charge.behind, _MAX_LEASED_AHEAD))
            else:
                blocked.add(charge.parked[0])
            if (lacks := charge.parked or charge.lacks) is not None and lacks[1] in WINDOWED:
                charge.blocked_s = min(charge.blocked_s, now_s)
                if lacks[1] == "tokens" and now_s >= charge.blocked_s + TICKET_AFTER_S:
                    charge.ticket, charge.ticket_s = charge.ticket or self.turns.draw(), now_s
                    charge.claims = tuple({*charge.claims, lacks[0]})
        return waiting

    def _without_room(self, now_s: float, charge: Charge) -> tuple[str, Kind] | None:
        """Return a limit that cannot cover the charge now. A caller's limits come first, as they block fewer others."""
        limited = [(account, rules) for account in charge.accounts if (rules := self._rules(account)) is not None]
        is_large = any(charge.is_large(rules) for _, rules in limited)
        limits = [(account, rules, kind) for account, rules in limited for kind in WINDOWED if getattr(rules, kind)]
        for account, rules, kind in reversed(limits):
            lease = self._leases(account).slices[kind]
            need = (1 if kind == "requests" else charge.tokens) - lease.lasting(now_s)
            if need <= 0:
                continue
            if kind == "tokens" and (need > rules.tokens or self.turns.must_yield(now_s, account)):
                return account, kind
            is_exact = kind == "tokens" and charge.is_large(rules)
            ahead_s = 0.0 if is_exact or (is_large and charge.ticket) else _LOOKAHEAD_S
            if (kind == "tokens" or len(limits) > 1) and not self._can_grant(account, kind, need, ahead_s):
                return account, kind
        return None

    def _collect_tickets(self, now_s: float) -> None:
        """Update this node's tickets. A charge that now waits for something else must not hold up other nodes."""
        holders = sorted(
            (charge for charge in self.waiting if now_s < charge.ticket_s + TICKET_S), key=lambda charge: -charge.ticket
        )
        self.turns.own = {account: charge.ticket for charge in holders for account in charge.claims}

    def _leases(self, account: str) -> AccountLeases:
        share = self._shares.get(account)
        if share is None:
            share = self._shares[account] = AccountLeases(account)
        return share

    def _apply_grant(self, now_s: float, share: AccountLeases, want: Want, given: Given) -> None:
        if want.kind in WINDOWED:
            if given.amount:
                share.slices[want.kind].add(self._last_take_s + self._lease_s, given.amount)
            if given.amount < want.wants:
                share.not_before_s = now_s + LONGEST_S
        elif want.kind == "parallel":
            share.slots, share.fresh_s = given.amount, self._last_take_s + self._lease_s
        elif share.budget is not None and want.period == share.budget.period:
            share.budget.held = given.amount
            if given.amount < want.need <= want.wants:
                share.most, share.most_s, share.most_of = given.most, now_s, self._rules(share.account)
                share.gives_back = True
        if given.amount < want.need:
            share.not_before_s = max(share.not_before_s, now_s + AGAIN_S)

    def _next_take_s(self, now_s: float, charge: Charge) -> float:
        """Return when to request quota for a charge; infinity if it is only queued behind another."""
        if charge.lacks is None:
            return math.inf
        if charge.parked is not None:  # back off from SOON_S: at first, the replica's log time may just be stale
            return max(now_s, self._last_take_s + min(LONGEST_S, max(SOON_S, self._last_take_s - charge.blocked_s)))
        return max(now_s, self._last_take_s + SOON_S, self._shares[charge.lacks[0]].not_before_s)

    def _schedule(self, due_s: float) -> None:
        self.due_s = min(self.due_s, due_s)

    def _try_admit(self, now_s: float, charge: Charge) -> bool:
        found = []
        lacks: tuple[str, Kind] | None = None
        for account in charge.accounts:
            rules = self._rules(account)
            if rules is None:
                continue
            if charge.least <= rules.tokens < charge.tokens and rules.tokens:
                charge.tokens = rules.tokens
            share = self._leases(account)
            lacking = share.lacks(now_s, rules, charge, self._open_period(share, rules))
            if lacking is not None and (lacks is None or (lacks[1] in WINDOWED and lacking not in WINDOWED)):
                lacks = account, lacking
            found.append((share, rules))
        if lacks is not None:
            charge.lacks = charge.parked or lacks
            return False
        charge.entered = []
        charge.budgets = []
        for share, rules in found:
            charge.entered.append(share)
            charge.budgets.append(share.budget if rules.money else None)
            if rules.requests:
                share.slices["requests"].use(1)
            if rules.tokens:
                share.slices["tokens"].use(charge.tokens, is_typical=not charge.is_large(rules))
            share.running += 1
            share.used_s = now_s
            if rules.money and (budget := share.budget) is not None:
                budget.reserved += charge.money
                budget.if_lost += charge.if_lost
                if budget.spent + budget.if_lost > budget.checkpointed:
                    self._checkpoint(share, budget)
            if share.is_low(now_s, rules):
                self._schedule(max(now_s, self._last_take_s + AGAIN_S, share.not_before_s))
        charge.lacks = None
        return True

    def _open_period(self, share: AccountLeases, rules: Rules) -> int:
        """Return the current period of an account's budget, or 0 without one.

        A node forgets its spending when a limit is removed, and a restore can bring that limit back. What the ledger
        then shows as leased to this node counts as spent, or the node would spend it a second time.
        """
        period = self._period(share.account, rules.per) if rules.money else 0
        if rules.money and period not in share.budgets and (held := self._leased(share.account, period, self._epoch)):
            share.budget_for(period, held).inherited = held
        return period

    def _checkpoint(self, share: AccountLeases, budget: BudgetLease) -> None:
        """Checkpoint the amount that a crash would charge. It is exact if no request is in flight."""
        spare = max(0, budget.held - budget.spent - budget.reserved)
        margin = min(spare, budget.expected + budget.if_lost) // _CHECKPOINT_STEPS if budget.reserved else 0
        budget.checkpointed = budget.spent + budget.if_lost + margin
        if self._checkpoints is not None and not self._checkpoints.keep(
            share.account, budget.period, budget.checkpointed, budget.inherited
        ):
            # The stored bound is now too low to trust: start a new epoch and forfeit the old leases.
            self._checkpoints = None
            self._epoch += 1
            for one in [one for each in self._shares.values() for one in each.budgets.values()]:
                one.spent = one.held = one.reported = 0

    def _admit(self, now_s: float) -> list[Charge]:
        """Admit queued charges in order. A blocked charge only delays those that share the blocking account."""
        freed: list[Charge] = []
        short: set[str] = set()
        for charge in self.waiting:
            if short and not short.isdisjoint(charge.accounts):
                charge.lacks = None
                continue
            if self._try_admit(now_s, charge):
                freed.append(charge)
            elif charge.lacks is not None:
                short.add(charge.lacks[0])
        for charge in freed:
            del self.waiting[charge]
        return freed

    def _wants(self, now_s: float, share: AccountLeases, rules: Rules, waiting: list[Charge]) -> Iterator[Want]:
        account = share.account
        elapsed_s = max(_FIRST_S, now_s - self._last_take_s)
        first = waiting[0] if waiting else None
        is_idle = not waiting and now_s - share.used_s >= IDLE_S
        for kind in WINDOWED:
            if not (limit := getattr(rules, kind)):
                continue
            part = share.slices[kind]
            if is_idle:
                part.used = 0
                continue
            left = part.lasting(now_s)
            ahead = math.ceil(part.used / elapsed_s * SLICE_S)
            part.used = 0
            if kind == "tokens" and self.turns.must_yield(now_s, account):
                continue
            amounts = [1] * len(waiting) if kind == "requests" else self._token_demand(now_s, rules, waiting)
            wants = min(limit, sum(amounts) + ahead - left)
            if kind == "tokens" and amounts and waiting[0].ticket:
                # Lease whole requests only: a remainder would expire before this node's next turn.
                totals = [total - left for total in accumulate(amounts)]
                fitting = bisect_left(totals, True, key=lambda total: not self._can_grant(account, "tokens", total, 0))
                wants = totals[max(0, fitting - 1)]
            if wants > 0 and (amounts or ahead or now_s < part.owed_s + IDLE_S):
                yield Want(account, kind, max(1, min(wants, amounts[0] - left)) if amounts else 1, wants)
        if rules.parallel:
            wants = share.running if is_idle else share.running + max(1, len(waiting), share.running // 2)
            need = share.running if first is None else share.running + 1
            yield Want(account, "parallel", need, wants, share.running)
        if rules.money and (budget := share.budget) is not None:
            covered = budget.spent + budget.reserved
            need = covered + (first.money if first is not None else 0)
            queued = covered + sum(charge.money for charge in waiting)
            budget.expected = math.ceil((budget.spent - budget.reported) / elapsed_s * MONEY_S)
            budget.reported = budget.spent
            # Room for a burst must not take the budget from other nodes, since reservations can be very large.
            burst = min(_BURST_FACTOR * (queued - budget.spent), rules.money // _BURST_PARTS)
            ahead = budget.expected + max(burst, budget.reserved // 8)
            if not (waiting or budget.reserved) and ahead < budget.last_reservation:
                ahead = 0  # it would not admit another such request here, and could hold one up on another node
            wants = covered if is_idle or share.gives_back else queued + ahead
            share.gives_back = False
            share.most_spare = ahead + rules.money // 8
            if wants < budget.held:
                budget.held = wants  # treat it as released, whatever the outcome of the Take
            if budget.spent + budget.if_lost < budget.checkpointed:
                self._checkpoint(share, budget)
            yield Want(account, "money", need, wants, budget.spent, budget.period)

    def _token_demand(self, now_s: float, rules: Rules, waiting: list[Charge]) -> list[int]:
        """Return the token counts to lease for. A large charge is leased alone, once it has its slots and budget."""
        amounts = [charge.tokens for charge in takewhile(lambda charge: not charge.is_large(rules), waiting)]
        if amounts:
            return amounts
        for charge in waiting:
            if charge.lacks is not None and self._lacks_only_quota(now_s, charge):
                return [charge.tokens]
        return []

    def _lacks_only_quota(self, now_s: float, charge: Charge) -> bool:
        for account in charge.accounts:
            if (rules := self._rules(account)) is not None:
                share = self._leases(account)
                if share.lacks(now_s, rules, charge, self._open_period(share, rules)) in ("parallel", "money"):
                    return False
        return True


def _has_spare(share: AccountLeases) -> bool:
    """Return whether the leases hold unused budget or slots."""
    budget = share.budget
    return (budget is not None and budget.held > budget.spent + budget.reserved) or share.slots > share.running
