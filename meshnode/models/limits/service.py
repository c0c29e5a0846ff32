"""Enforces mesh-wide limits on one node, using quota leased from the replicated ledger.

A request waits here until all its limits have capacity. This happens between the throttle and the provider, so every
retry counts. With no limits set, the only overhead is checking an empty table.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, ClassVar

from channels.transport import ChannelName
from consensus.machines.ledger import (
    NANO,
    NONE,
    SILENT_MS,
    BudgetGrant,
    By,
    Kind,
    Ledger,
    Limit,
    Period,
    Rules,
    Take,
    Taken,
)
from meshnode.core.fan_out import request_all
from meshnode.core.lease_clock import lease_clock
from meshnode.core.logs import get_logger
from meshnode.core.text.money import distinct_dollars
from meshnode.errors import BudgetUsedUp, InvalidInput, MeshError, NoLeader, Overloaded
from meshnode.mesh import Caller, Mesh, Request
from meshnode.models.limits.abandoned_requests import AbandonedRequests
from meshnode.models.limits.accounts import format_limit, format_limits, name_of, split_server
from meshnode.models.limits.background_responses import BackgroundResponses
from meshnode.models.limits.budget_delays import BudgetDelays
from meshnode.models.limits.budget_refusals import BudgetRefusals, advised_limit, limit_command
from meshnode.models.limits.caller_queues import CallerQueues
from meshnode.models.limits.configured_limits import ConfiguredLimits
from meshnode.models.limits.leases import BudgetLease, Charge
from meshnode.models.limits.lost_leases import lost_leases
from meshnode.models.limits.mesh_calendar import MeshCalendar
from meshnode.models.limits.output_sizing import Room
from meshnode.models.limits.run_budget import account_of_run, inactive_run, jobs_stopped_by, with_jobs_above
from meshnode.models.limits.set_limit import commit_limit
from meshnode.models.limits.shares import Shares
from meshnode.models.limits.spend_checkpoint import SpendCheckpoint
from meshnode.models.limits.user_accounts import COPY_SUFFIX, DEFAULT, USER, accounts_of_user
from meshnode.models.request_types import Origin

log = get_logger("meshnode.models.limits")

WAIT_S = 600.0  # longest time a request waits for quota
ROUTINE_WAIT_S = 1.0  # the renewal of a budget lease takes less
PROPOSE_S = 5.0
NO_LEADER_S = 9.0  # requests stop waiting once lease renewals have failed this long for lack of a leader
SYNC_S = 2.0  # a limited call waits this long for a leader on a node that has only stale state
GAP_S = 2.0  # without a paid request for this long, a node confirms its copy of the limits
ANNOUNCE_TIMEOUT_S = 1.0
OPENING_POLL_S = 0.2
INTEREST_MS = 1000  # a node that has leased nothing yet counts as a user of a budget for this long
MAX_KNOWN_RUNS = 256

clock = lease_clock


class GetQuotaWaiters(Request[dict[str, int]], array_like=True, frozen=True):
    """Request for the number of calls waiting at a node's endpoints, by reason. runs: see `LimitService.waiting`."""

    command: ClassVar[str] = "mesh.models.waiting"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = dict[str, int]
    runs: tuple[str, ...] = ()
    only_budgets: bool = False


class Tickets(Request[None], array_like=True, frozen=True):
    """Announces the sender's position in each account's queue for tokens. See `turns`."""

    command: ClassVar[str] = "mesh.models.tickets"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = None

    tickets: dict[str, int]


class LimitService:
    """A node's rate limit and budget enforcement. checkpoint: the spend checkpoint, for crash recovery."""

    def __init__(self, mesh: Mesh, node_id: str, checkpoint: SpendCheckpoint) -> None:
        self._mesh = mesh
        self._node_id = node_id
        self._checkpoint = checkpoint
        self.queues = CallerQueues()
        self.abandoned = AbandonedRequests()
        self.background = BackgroundResponses(mesh)
        self.calendar = MeshCalendar(mesh)
        self.configured = ConfiguredLimits(mesh, self._no_leader)
        self._refusals = BudgetRefusals(mesh, self.calendar.synced_period)
        self._delays = BudgetDelays()
        self._last_paid_s = -math.inf
        self._shares: Shares | None = None
        self._declaring: asyncio.Task[None] | None = None
        self._learning: asyncio.Task[None] | None = None
        self._futures: dict[Charge, asyncio.Future[None]] = {}
        self._unbounded: dict[Charge, tuple[str, int]] = {}
        self._renewal: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = math.inf
        self._failing_since_s = math.inf  # the start of the current run of failed renewals
        self._announcements: set[asyncio.Task[None]] = set()
        self._known_runs: deque[str] = deque(maxlen=MAX_KNOWN_RUNS)
        self.on_wait: Callable[[], None] = lambda: None  # called when a request starts to wait for quota
        mesh.serve(Tickets, self._on_tickets)

    @property
    def ledger(self) -> Ledger:
        """This node's replica of the ledger."""
        return self._mesh.state.machine.ledger

    @property
    def is_open(self) -> bool:
        """Whether no limits are set."""
        return self._shares is not None and not self.configured.pending and not len(self.ledger)

    async def set(self, account: str, rules: Rules, by: By = "person") -> Rules:
        """Set an account's limits and return the effective rules. Raises InvalidInput, NoLeader, OutcomeUnknown."""
        return (await commit_limit(self._mesh.state, Limit(account, rules, by))).rules

    def room(self, account: str, rules: Rules) -> Room:
        """Return what remains of an account's budget, as far as this node knows."""
        period, lease, own = self._budget(account, rules)
        log_ms = self._mesh.state.machine.log_ms
        free = self.free_budget(account, rules)
        left = free + own.reserved
        nodes = 1
        for other in period.purses.values():
            if other is not lease and other.heard_ms >= log_ms - SILENT_MS:
                left += other.held - other.spent
                if other.held > other.spent or (not other.held and other.heard_ms >= log_ms - INTEREST_MS):
                    nodes += 1
        running = 0 if self._shares is None else self._shares.running(account)
        return Room(account, left, free, own.reserved, running, nodes)

    def rooms(self, accounts: Sequence[str]) -> list[Room]:
        """Return the `room` of each of these accounts that has a budget."""
        limited = ((account, self.ledger.rules(account) or NONE) for account in accounts)
        return [self.room(account, rules) for account, rules in limited if rules.money]

    def show_interest(self, budgets: Sequence[tuple[str, Rules]]) -> None:
        """Let other nodes see that this one is about to use these budgets."""
        assert self._shares is not None, "call rules() first"
        for account, rules in budgets:
            self._shares.show_interest(clock(), account, rules)
        self._schedule_renewal()

    def free_budget(self, account: str, rules: Rules) -> int:
        """Return the part of a budget that is not spent, reserved here or leased elsewhere. Faster than `room`."""
        period, lease, own = self._budget(account, rules)
        return rules.money - (period.held() - lease.held) - max(own.spent, lease.spent) - own.reserved

    def _budget(self, account: str, rules: Rules) -> tuple[Period, BudgetGrant, BudgetLease]:
        """Return a budget's current period, this node's lease in it, and its use of that lease."""
        number, known = self.calendar.period(account, rules.per), self.ledger.get(account)
        period = (known and known.periods.get(number)) or Period()
        own = (self._shares and self._shares.use_of(account, number)) or BudgetLease(number)
        return period, period.purses.get(self._node_id) or BudgetGrant(0), own

    def learned(self, account: str) -> Rules:
        """Return the limits that an account has learned from a server."""
        known = self.ledger.get(account) if self._shares is not None else None
        return NONE if known is None else known.learned

    def learn(self, account: str, rules: Rules) -> None:
        """Replicate limits reported by a server. `NONE` clears them."""
        known, of_model = self.ledger.get(account), self.ledger.rules(split_server(account)[0])
        if known is None and of_model is not None and of_model.within(rules) == of_model:
            return  # the model's limit is stricter
        if self._learning is None and rules != (NONE if known is None else known.learned):
            self._learning = asyncio.get_running_loop().create_task(self._learn(account, rules))

    async def _learn(self, account: str, rules: Rules) -> None:
        try:
            await self.set(account, rules, "server")
            log.info("limit learned", account=account, limits=format_limits(rules))
        except MeshError as error:
            log.debug("could not replicate learned limit", error=str(error))
        finally:
            self._learning = None

    def declare(self) -> None:
        """Sync the ledger and commit configured limits in the background, ahead of the first request."""
        if (self.configured.pending or self._shares is None) and self._declaring is None:
            self._declaring = asyncio.get_running_loop().create_task(self._declare())

    async def _declare(self) -> None:
        try:
            configured = [account for account in self.configured.pending if not account.startswith(USER)]
            if self._shares is None:
                await self._open(list(self.configured.pending), is_paid=False)
            while self.configured.pending:
                await self.configured.commit(next(iter(self.configured.pending)))
            await self.rules(configured)  # also learns the date, for daily budgets
        except MeshError as error:
            log.debug("limits not committed yet", error=str(error))
        finally:
            self._declaring = None

    async def rules(self, accounts: Sequence[str], *, is_paid: bool = False) -> list[tuple[str, Rules]]:
        """Return (account, rules) for each of these accounts that has limits.

        is_paid: the call costs money, so a budget that was set while this node was down may apply.

        Raises NoLeader if a limit may apply and this node has not synced since it started, NoLeader or Overloaded while
        configured limits are uncommitted, and InvalidInput if the mesh rejects them.
        """
        if self._shares is None:
            await self._open(accounts, is_paid)
        while pending := self.configured.uncommitted(accounts):
            await self.configured.commit(pending[0])
        for user in [one for one in accounts if one.startswith(USER)]:  # at most one
            of_user = await accounts_of_user(self._mesh.state, user, is_paid=is_paid)
            accounts = [*(one for one in accounts if one != user), *of_user]
        ledger, accounts = self.ledger, with_jobs_above(self._mesh, accounts)
        found = [(account, rules) for account in accounts if (rules := ledger.rules(account)) is not None]
        for _, rules in found:
            if rules.money and rules.per != "ever" and not self.calendar.is_known:
                await self.calendar.sync()
        return found

    async def catch_up(self, run: str = "") -> None:
        """Wait briefly for the limits that were set a moment ago, if there is a leader. For a run, only once."""
        if not run or run not in self._known_runs:
            if self._mesh.state.freshness.level == "current":
                with suppress(MeshError):
                    await self._mesh.state.barrier("linearizable", SYNC_S)
            if run:
                self._known_runs.append(run)

    async def catch_up_after_gap(self) -> None:
        """Call `catch_up` for the first paid requests after a gap, in which this node may have been suspended.

        A node that knows of no limit needs no lease, so nothing else would make it wait for a budget that is new.
        """
        if clock() > self._last_paid_s + GAP_S:
            await self.catch_up()
        self._last_paid_s = clock()

    async def require_active(self, origin: Origin) -> None:
        """Raise BudgetUsedUp if a request's run has ended or lacks its account, or NoLeader if that is unconfirmed."""
        if origin.inner_run:
            await self.catch_up(origin.inner_run)
            self._checkpoint.exclude(account_of_run(origin.inner_run))
        runs = self._mesh.state.machine.runs
        if not self.is_open and runs.get(origin.run) is None:
            await self.catch_up(origin.run)  # a job may just have submitted it
        if origin.run in runs.payers:
            self._checkpoint.link(origin.run, runs.charged_with(origin.run))
        machine, until_s = self._mesh.state.machine, clock() + NO_LEADER_S
        while inactive_run(machine, origin):
            try:
                await self._mesh.state.barrier("linearizable", NO_LEADER_S)  # it may just have started or resumed
            except MeshError:
                raise self._no_leader() from None
            if not (run := inactive_run(machine, origin)):
                return
            if not runs.has_unfinished(run):
                message = f"run {run} has ended, so it can spend nothing; resume it, or start a new run"
                raise BudgetUsedUp(message, run_id=run)
            if run == origin.run or clock() >= until_s:
                raise BudgetUsedUp(f"the budget of run {run} is not open yet; resume run {origin.run}", run_id=run)
            await asyncio.sleep(OPENING_POLL_S)  # the job above it has just got its first budget, and is restarting

    def has_missed_budget(self, charge: Charge, accounts: Sequence[str]) -> bool:
        """Return whether a run's account has opened since an admitted request was checked against these accounts."""
        reserved = {one.account for one, lease in zip(charge.entered or (), charge.budgets, strict=False) if lease}
        of_runs = (one for one in with_jobs_above(self._mesh, accounts) if one.startswith(account_of_run("")))
        return any(one not in reserved and (self.ledger.rules(one) or NONE).money for one in of_runs)

    def may_limit(self, accounts: Sequence[str]) -> bool:
        """Return whether this node knows of a limit, committed or not, that may apply to these accounts."""
        ledger, accounts = self.ledger, with_jobs_above(self._mesh, accounts)
        has_default = ledger.rules(DEFAULT) is not None and any(one.startswith(USER) for one in accounts)
        return has_default or bool(self.configured.uncommitted(accounts)) or any(map(ledger.spellings, accounts))

    def check_size(self, charge: Charge) -> None:
        """Raise InvalidInput if a request exceeds a token limit by itself."""
        if self._shares is not None and self._shares.too_large(charge):
            raise self._rejection(charge, self._shares)

    def try_enter(self, charge: Charge) -> bool:
        """Like `enter`, but return False instead of waiting or raising."""
        assert self._shares is not None, "call rules() first"
        is_admitted = self._shares.try_enter(clock(), charge)
        self._schedule_renewal()
        return is_admitted

    async def enter(self, charge: Charge) -> None:
        """Wait until a request is admitted. Call `rules` before, and always `leave` afterwards.

        Raises BudgetUsedUp, InvalidInput if it exceeds a token limit by itself, NoLeader if no quota can be leased, or
        Overloaded if the wait times out.
        """
        shares = self._shares
        assert shares is not None, "call rules() first"
        if shares.enter(clock(), charge):
            self._schedule_renewal()
            return
        if shares.too_large(charge) or shares.used_up(clock(), charge):
            self.leave(charge)
            raise self._rejection(charge, shares)
        if self._is_without_quorum():
            self.leave(charge)
            raise self._no_leader()
        future = self._futures[charge] = asyncio.get_running_loop().create_future()
        self._schedule_renewal()
        self.on_wait()
        try:
            async with asyncio.timeout(WAIT_S):
                await future
        except BaseException as error:
            why = self._wait_reason(charge) if isinstance(error, TimeoutError) else ""
            self.leave(charge)
            if why:
                raise Overloaded(f"no quota within {WAIT_S:g} s: waiting for {why}", retry_after_s=10.0) from None
            raise
        finally:
            self._futures.pop(charge, None)

    def leave(self, charge: Charge, *, tokens: int = 0, money: int = 0) -> None:
        """Release a finished or abandoned request and record its usage."""
        if self._shares is not None:
            self._admit(self._shares.leave(clock(), charge, tokens=tokens, money=money))
            self._schedule_renewal()

    def waiting(self, runs: Collection[str] = (), *, only_budgets: bool = False) -> dict[str, int]:
        """Return the number of waiting requests, by human-readable reason. runs: omit the requests of all others.

        A short wait for a budget that has room is the routine renewal of its lease, and is not reported.
        """
        found: Counter[str] = Counter()
        reason, scope, is_reported = "", "", False
        queued = () if self._shares is None else self._shares.waiting
        for charge in queued:
            if charge.lacks is not None:
                (scope, kind), reason = charge.lacks, self._wait_reason(charge)
                is_reported = not only_budgets
                if kind == "money":
                    room = self.room(scope, self.ledger.rules(scope) or NONE)
                    is_short = room.free < charge.money <= room.left  # beyond that, it is about to be refused
                    is_reported = is_short or (is_reported and clock() >= charge.queued_s + ROUTINE_WAIT_S)
            if is_reported and _is_of(runs, charge, scope):
                found[reason] += 1 + charge.behind
        for charge, (account, worst_case) in self._unbounded.items():
            if _is_of(runs, charge, account) and (rules := self.ledger.rules(account)) is not None:
                room = self.room(account, rules)
                enough = rules.money - room.left + (room.running + 1 + charge.behind) * worst_case
                why = "which allows few requests of unknown cost"
                found[self._delays.describe(clock(), account, rules, why, enough)] += 1 + charge.behind
        return dict(found)

    @contextmanager
    def waiting_unbounded(self, charge: Charge, account: str, worst_case: int) -> Iterator[None]:
        """Report a request that waits for others of unknown cost. worst_case: what a budget must cover for each."""
        self._unbounded[charge] = account, worst_case
        self.on_wait()
        try:
            yield
        finally:
            del self._unbounded[charge]

    async def release_leases(self) -> None:
        """Release this node's leases at shutdown."""
        while self._renewal is not None:
            await asyncio.wait([self._renewal])
        if self._shares is not None:
            self._shares.end()
            await asyncio.wait([self._start_renewal()])

    async def aclose(self) -> None:
        """Cancel lease renewal and all background tasks."""
        if self._timer is not None:
            self._timer.cancel()
        tasks = [t for t in (self._renewal, self._declaring, self._learning) if t is not None]
        tasks += self._announcements
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.calendar.aclose()

    async def _open(self, accounts: Sequence[str], is_paid: bool) -> None:
        """Start leasing quota once the ledger is synced. Until then only free calls with no known limit pass."""
        state = self._mesh.state
        try:
            await state.freshness.require_known()
            if not state.freshness.is_synced:
                if not (is_paid or self.may_limit(accounts)):
                    return
                await state.synced(SYNC_S)
        except NoLeader:
            raise self._no_leader() from None
        if self._shares is None:
            self._shares = self._create_shares()
            self._schedule_renewal()

    def _is_without_quorum(self) -> bool:
        return clock() >= self._failing_since_s + NO_LEADER_S and self._mesh.state.freshness.level != "current"

    def _no_leader(self) -> NoLeader:
        reason = f"cannot enforce rate limits and budgets: {self._mesh.state.freshness.error()}"
        return NoLeader(reason, retry_after_s=1.0)

    def _create_shares(self) -> Shares:
        """Create this node's leases, resuming from the spend checkpoint if there is one."""
        requested = self.ledger.newest(self._node_id)
        before = self._checkpoint.before()
        if before is None or before[0] < requested[0]:
            before = max(int(time.time() * 1000), requested[0] + 1), {}
            self._checkpoint.begin(before[0])
        epoch, spent = before
        shares = Shares(
            self._node_id,
            epoch,
            partial(self.ledger.rules_for, self._node_id),
            self.calendar.period,
            checkpoints=self._checkpoint,
            before=spent,
            can_grant=self._can_grant,
            leased=self._leased,
        )
        shares.overtake(*requested)
        return shares

    def _can_grant(self, account: str, kind: Kind, need: int, ahead_s: float) -> bool:
        return self.ledger.can_grant(self._mesh.state.machine.log_ms + int(ahead_s * 1000), account, kind, need)

    def _leased(self, account: str, number: int, epoch: int) -> int:
        known = self.ledger.find(account)
        period = None if known is None else known.periods.get(number)
        lease = None if period is None else period.purses.get(self._node_id)
        return lease.held if lease is not None and lease.life == epoch else 0

    def _on_tickets(self, request: Tickets, caller: Caller) -> None:
        if self._shares is not None:
            self._shares.turns.receive(clock(), caller.peer, request.tickets)

    async def _announce(self, tickets: Tickets) -> None:
        """Send tickets to the nodes that lease quota. Failures only affect fairness, and are ignored."""
        peers = [one.node_id for one in self._mesh.members() if one.state == "alive" and one.node_id != self._node_id]
        leasing = [peer for peer in peers if self.ledger.newest(peer) != (0, 0)]
        await request_all(self._mesh, leasing, tickets, timeout_s=ANNOUNCE_TIMEOUT_S)

    def _schedule_renewal(self) -> None:
        """Schedule the next lease renewal, unless one is in flight."""
        shares = self._shares
        if shares is None or self._renewal is not None or shares.due_s >= self._timer_s:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_s = shares.due_s
        self._timer = asyncio.get_running_loop().call_later(max(0.0, shares.due_s - clock()), self._start_renewal)

    def _start_renewal(self) -> asyncio.Task[None]:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_s = None, math.inf
        self._renewal = asyncio.get_running_loop().create_task(self._renew())
        return self._renewal

    async def _renew(self) -> None:
        shares = self._shares
        assert shares is not None, "renewal is only scheduled once leases exist"
        self.calendar.refresh()
        take = shares.next_take(clock())
        try:
            if take is None:
                self._failing_since_s = math.inf
                self._admit(shares.look(clock()))
            else:
                taken = await self._take(take)
                freed, refused = shares.taken(clock(), taken)
                if taken is not None and (tickets := shares.turns.announcement()) is not None:
                    task = asyncio.get_running_loop().create_task(self._announce(Tickets(tickets)))
                    self._announcements.add(task)
                    task.add_done_callback(self._announcements.discard)
                self._admit(freed)
                for charge in refused:
                    self._refuse(charge, shares)
        finally:
            self._renewal = None
        self._schedule_renewal()

    async def _take(self, take: Take) -> Taken | None:
        began_s = clock()
        state = self._mesh.state
        try:
            answer = await state.propose(take, PROPOSE_S)
            if state.machine.index < state.written_index:  # a restored leader grants a dropped budget without limit
                await state.reach(state.written_index, PROPOSE_S)
        except MeshError as error:
            log.warning("could not lease rate limit or budget quota", error=str(error))
            self._failing_since_s = min(self._failing_since_s, began_s)
            if self._is_without_quorum():
                for future in self._futures.values():
                    if not future.done():
                        future.set_exception(self._no_leader())
            return None
        self._failing_since_s = math.inf
        assert isinstance(answer, Taken), "the ledger must return Taken for Take"
        if take.wants and not answer.given:
            assert self._shares is not None, "a Take is only sent once leases exist"
            self._shares.overtake(*self.ledger.newest(self._node_id))
            return None
        return answer

    def _admit(self, freed: list[Charge]) -> None:
        for charge in freed:
            if (future := self._futures.get(charge)) is not None and not future.done():
                future.set_result(None)

    def _refuse(self, charge: Charge, shares: Shares) -> None:
        if (future := self._futures.get(charge)) is not None and not future.done():
            future.set_exception(self._rejection(charge, shares))

    def _rejection(self, charge: Charge, shares: Shares) -> MeshError:
        if (account := shares.too_large(charge)) is None:
            return self._used_up(shares.used_up(clock(), charge) or charge.accounts[0], charge)
        limit = (self.ledger.rules(account) or NONE).tokens
        return InvalidInput(
            f"this call may need {max(charge.tokens, charge.least):,} tokens, {name_of(account)} may use {limit:,} a "
            "minute: shorten it, lower its max_tokens, or raise the limit"
        )

    def _wait_reason(self, charge: Charge) -> str:
        if charge.lacks is None:
            return "its turn"
        account, kind = charge.lacks
        rules = self.ledger.rules(account) or Rules()
        if (problem := self._mesh.state.freshness.problem) is not None:
            return f"a leader to grant quota ({problem})"
        if kind != "money":
            return f"the limit of {name_of(account)}: {format_limit(rules, kind)}"
        # Later responses may show that the requests need their whole limits. Other nodes probably have as many.
        room = self.room(account, rules)
        requests = room.running + sum(1 + one.behind for one in self._futures if account in one.accounts)
        enough = max(rules.money - room.left + room.nodes * requests * charge.unlowered, 2 * rules.money)
        return self._delays.describe(clock(), account, rules, "which other requests have reserved", enough)

    def cut_short(self, charge: Charge, tokens: int) -> BudgetUsedUp:
        """Return the error for a response that needed more than the output tokens which its budgets covered."""
        remainders = ((room.left, room.account) for room in self.rooms(charge.accounts))
        _, account = min(remainders, default=(0, charge.accounts[0]))
        return self._used_up(
            account, charge, f"the response needs more than the {tokens:,} output tokens that were left"
        )

    def _used_up(self, account: str, charge: Charge, detail: str = "") -> BudgetUsedUp:
        rules = self.ledger.rules(account) or Rules()
        scope, _, name = account.removesuffix(COPY_SUFFIX).partition(" ")
        reservation = max(charge.money, charge.unlowered)
        owner = name if scope == "run" else ""  # differs for a run inside a job
        for run_id in (charge.run, owner, *jobs_stopped_by(self._mesh, charge.run, account)):
            self._refusals.add(run_id, account, charge.money, reservation)
        message, remedy = f"the budget of {name_of(account)} is used up ({format_limit(rules, 'money')})", "raise it"
        if detail:
            message += f": {detail}"
        elif self._shares is not None and (left := self._shares.left(account)):
            cost, rest = distinct_dollars(charge.money / NANO, left / NANO)
            message += f": this call might cost {cost}, more than the {rest} that is left"
            remedy = "send a shorter prompt or set a lower max_tokens, or raise the budget"
        period, _, _ = self._budget(account, rules)
        lost = lost_leases(self._mesh, period)
        if lost is not None:
            message += f"; {lost.description}"
        if scope == "run":
            return BudgetUsedUp(message, run_id=name)
        advised_usd = advised_limit(rules.money, self.room(account, rules).left, reservation)
        return BudgetUsedUp(f"{message}; to continue, {remedy}: {limit_command(account, advised_usd, rules.per)}")


def _is_of(runs: Collection[str], charge: Charge, account: str) -> bool:
    """Return whether a request that waits for an account belongs to one of these runs, if any are given."""
    return not runs or charge.run in runs or account in map(account_of_run, runs)
