"""The state behind `shares`: a request's charge, and a node's leases for one account. No I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence

from consensus.machines.ledger import Kind, Rules

DEBT_S = 60.0  # tokens used beyond a reservation have left the window by then
_LARGE_FRACTION = 50  # a request above 1/50 of a token limit is large
EARLY_S = 0.5  # renew a lease this long before it expires
_MAX_PERIODS = 64
WINDOWED: tuple[Kind, ...] = ("requests", "tokens")


class Charge:
    """A request's worst-case usage, charged to each of its accounts. `money` is in nanodollars.

    least: the fewest tokens that it may use, if `tokens` is an estimate. A limit between the two is charged in full.
    """

    __slots__ = (
        "accounts",
        "behind",
        "blocked_s",
        "budgets",
        "claims",
        "entered",
        "if_lost",
        "lacks",
        "least",
        "money",
        "parked",
        "queued_s",
        "run",
        "ticket",
        "ticket_s",
        "tokens",
        "unlowered",
    )

    def __init__(self, accounts: Sequence[str], tokens: int = 0, money: int = 0, least: int | None = None) -> None:
        self.least = tokens if least is None else least
        self.accounts = accounts
        self.tokens = tokens
        self.money = money
        self.if_lost = money  # what it is charged if a crash loses its response
        self.unlowered = money  # what it would reserve with its own output limit
        self.run = ""  # the run that it is for, if any
        self.behind = 0  # requests of the same caller that wait for this one; see `caller_queues`
        self.entered: list[AccountLeases] | None = None
        self.budgets: list[BudgetLease | None] = []
        self.lacks: tuple[str, Kind] | None = None  # the limit it is waiting for
        self.parked: tuple[str, Kind] | None = None  # a limit without room for it; nothing is leased for it meanwhile
        self.queued_s = math.inf  # when it began to wait
        self.blocked_s = math.inf  # when it first lacked requests or tokens
        self.ticket = 0
        self.ticket_s = -math.inf  # when it last needed its ticket
        self.claims: tuple[str, ...] = ()  # the accounts that its ticket is announced for

    def is_large(self, rules: Rules) -> bool:
        """Return whether a lease of this size would waste much of the token limit if it expired unused."""
        return 0 < rules.tokens < self.tokens * _LARGE_FRACTION


class QuotaLease:
    """Time-limited quota of requests or tokens."""

    __slots__ = ("_parts", "_total", "given", "owed", "owed_s", "used")

    def __init__(self) -> None:
        self._parts: list[tuple[float, int]] = []  # (expiry time, amount)
        self._total = 0  # of the parts
        self.given = self.used = 0
        self.owed = 0  # tokens used beyond those reserved
        self.owed_s = 0.0  # when `owed` last grew

    def left(self, now_s: float) -> int:
        """Return the unexpired quota minus the debt."""
        parts = self._parts
        while parts and parts[0][0] <= now_s:
            self._total -= parts.pop(0)[1]
        if self.owed and now_s >= self.owed_s + DEBT_S:
            self.owed = 0
        return self._total - self.owed

    def lasting(self, now_s: float) -> int:
        """Like `left`, but exclude quota that may expire before the next grant arrives."""
        return self.left(now_s) - sum([amount for until_s, amount in self._parts if until_s - now_s <= EARLY_S])

    def owe(self, now_s: float, amount: int) -> None:
        """Charge usage that exceeded its reservation to the lease. Any remainder is debt against the next grant."""
        self.left(now_s)
        self.use(amount, is_typical=False)
        self.owed_s = now_s

    def is_low(self, now_s: float) -> bool:
        """Return whether it is nearly used up or about to expire, as of the last call of `left`."""
        return (self._total - self.owed) * 4 < self.given or (self.used > 1 and self.ends_s() - now_s < EARLY_S)

    def ends_s(self) -> float:
        """Return the expiry time of the latest grant."""
        return self._parts[-1][0] if self._parts else 0.0

    def use(self, amount: int, *, is_typical: bool = True) -> None:
        """Consume quota and repay debt. is_typical: count the amount as demand when sizing the next lease."""
        if is_typical:
            self.used += amount
        amount += self.owed
        self.owed = 0
        self._total -= amount
        parts = self._parts
        while parts and amount >= parts[0][1]:
            amount -= parts.pop(0)[1]
        if parts:
            parts[0] = parts[0][0], parts[0][1] - amount
        else:
            self._total = 0
            self.owed = amount

    def add(self, until_s: float, amount: int) -> None:
        """Add a grant, which first repays debt."""
        self.given = amount
        repaid = min(amount, self.owed)
        self.owed -= repaid
        self._parts.append((until_s, amount - repaid))
        self._total += amount - repaid


class BudgetLease:
    """A node's budget lease for one period. Invariants: spent + reserved <= held; spent + if_lost <= checkpointed."""

    __slots__ = (
        "checkpointed",
        "expected",
        "held",
        "if_lost",
        "inherited",
        "last_reservation",
        "period",
        "reported",
        "reserved",
        "spent",
    )

    def __init__(self, period: int, spent: int = 0) -> None:
        self.period = period
        self.spent = self.held = self.reported = self.checkpointed = spent
        self.reserved = 0
        self.last_reservation = 0  # of the request that finished last
        self.if_lost = 0  # the part of `reserved` that a crash would charge
        self.expected = 0  # the spending of the next few seconds, as of the last Take
        self.inherited = 0  # the part of `spent` that only the ledger knew of


class AccountLeases:
    """This node's leases for one account."""

    __slots__ = (
        "account",
        "budget",
        "budgets",
        "fresh_s",
        "gives_back",
        "most",
        "most_of",
        "most_s",
        "most_spare",
        "not_before_s",
        "running",
        "slices",
        "slots",
        "used_s",
    )  # fmt: skip

    def __init__(self, account: str) -> None:
        self.account = account
        self.slices: dict[Kind, QuotaLease] = {"requests": QuotaLease(), "tokens": QuotaLease()}
        self.running = self.slots = 0
        self.fresh_s = 0.0  # expiry of the concurrency lease
        self.budget: BudgetLease | None = None  # for the current period
        self.budgets: dict[int, BudgetLease] = {}  # by period: clocks can go back, and requests can span periods
        self.most_of: Rules | None = None  # the rules at the time of that grant
        self.most = 0  # the largest possible budget lease, as of the last partial grant
        self.most_s = -math.inf
        self.most_spare = math.inf  # with more of its budget lease unused, it returns that part without delay
        self.gives_back = False  # the lease is too small for any local request; release it
        self.not_before_s = -math.inf  # quota is scarce: back off until then
        self.used_s = 0.0

    def lacks(self, now_s: float, rules: Rules, charge: Charge, period: int) -> Kind | None:
        """Return the kind of limit that blocks the charge, if any."""
        if rules.parallel and (self.running >= self.slots or now_s >= self.fresh_s):
            return "parallel"
        if rules.money:
            budget = self.budget
            if budget is None or budget.period != period:
                budget = self.budget_for(period)
            if budget.spent + budget.reserved + charge.money > budget.held:
                return "money"
        if rules.requests and self.slices["requests"].left(now_s) < 1:
            return "requests"
        if rules.tokens and self.slices["tokens"].left(now_s) < charge.tokens:
            return "tokens"
        return None

    def budget_for(self, period: int, spent: int = 0) -> BudgetLease:
        """Return this period's budget lease and make it the current one."""
        budget = self.budgets.get(period)
        if budget is None:
            budget = self.budgets[period] = BudgetLease(period, spent)
            if len(self.budgets) > _MAX_PERIODS:
                del self.budgets[min(self.budgets)]
        self.budget = budget
        return budget

    def is_low(self, now_s: float, rules: Rules) -> bool:
        """Return whether a lease is low enough to renew ahead of demand."""
        if rules.requests and self.slices["requests"].is_low(now_s):
            return True
        if rules.tokens and self.slices["tokens"].is_low(now_s):
            return True
        if rules.parallel and (self.fresh_s - now_s < EARLY_S or self.running == self.slots > 1):
            return True
        budget = self.budget
        if not rules.money or budget is None:
            return False
        return (budget.held - budget.spent - budget.reserved) * 4 < budget.held - budget.spent
