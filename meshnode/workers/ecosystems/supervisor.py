"""The supervision tree of an ecosystem, as a pure state machine: events in, effects out.

Roles are leaves and nested ecosystems are branches. Each branch supervises its children as in Erlang/OTP (`supervisor`,
Reference Manual, "Supervision Principles"):

    one_for_one    restart only the role that exited
    rest_for_one   also restart those declared after it: stop in reverse order, then start in order
    one_for_all    restart all roles

After more than `restarts` restarts in `within_s` seconds, a branch stops its roles in reverse order and escalates to
its parent. The root restarts after an exponential cooldown (the state "resting").

Unlike in Erlang, repeated restarts back off exponentially, one_for_one starts roles concurrently, and an optional role
never takes others down: it cools down alone, and later roles do not wait for it.

Call `step(now, event)` on each event, and with None at the start and at `due`.

Invariants: a role has at most one process; nothing starts in a branch with a pending stop; every role that is not in
cooldown is eventually started.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal, TypeAlias

from meshnode.core.backoff import backoff_delay
from meshnode.core.text.counts import counted
from meshnode.programs.roles import Group, Role

MIN_BACKOFF_S = 0.1
MAX_BACKOFF_S = 5.0
MIN_COOLDOWN_S = 5.0
MAX_COOLDOWN_S = 300.0

State: TypeAlias = Literal["down", "starting", "up", "stopping"]


@dataclass(frozen=True, slots=True)
class Started:
    """Event: a role is ready."""

    role: str


@dataclass(frozen=True, slots=True)
class RoleExited:
    """Event: a role's process exited, was stopped or failed to start."""

    role: str
    why: str


@dataclass(frozen=True, slots=True)
class RestartRequested:
    """Event: an operator requested an immediate restart."""

    role: str


@dataclass(frozen=True, slots=True)
class Start:
    """Start a role; `Started` or `RoleExited` follows."""

    role: str


@dataclass(frozen=True, slots=True)
class Stop:
    """Stop a running or starting role; `RoleExited` follows."""

    role: str


Event: TypeAlias = Started | RoleExited | RestartRequested
Effect: TypeAlias = Start | Stop


@dataclass(slots=True, eq=False, kw_only=True)
class _Child:
    """State shared by roles and branches.

    due: earliest start time. ends: recent exit times, if optional. cooldowns: consecutive cooldowns. trouble: the last
    exit reason; empty once up.
    """

    path: str
    needed: bool
    parent: _Branch | None
    due: float = -math.inf
    must_restart: bool = False  # marked for stop and restart
    resting: bool = False
    cooldowns: int = 0
    restarts: int = 0
    trouble: str = ""
    ends: deque[float] = field(default_factory=deque)


@dataclass(slots=True, eq=False, kw_only=True)
class _Leaf(_Child):
    state: State = "down"

    @property
    def is_down(self) -> bool:
        return self.state == "down"

    @property
    def is_up(self) -> bool:
        return self.state == "up"


@dataclass(slots=True, eq=False, kw_only=True)
class _Branch(_Child):
    group: Group
    children: list[_Leaf | _Branch] = field(default_factory=list)
    losses: deque[float] = field(default_factory=deque)  # recent exit times of required children
    begun: bool = False
    failed: str = ""  # why the branch is shutting down

    @property
    def is_down(self) -> bool:
        return all(child.is_down for child in self.children)

    @property
    def is_up(self) -> bool:
        return self.begun and all(child.is_up or child.resting for child in self.children)


@dataclass(frozen=True, slots=True)
class RoleStatus:
    """A role's status. due_s: the time until its restart, or 0 if it is up or starting."""

    state: Literal["up", "starting", "stopping", "waiting", "resting"]
    restarts: int
    trouble: str
    due_s: float


class RoleSupervisor:
    """Supervises one ecosystem on one node. Roles are identified by path: "inference.cache"."""

    def __init__(self, group: Group) -> None:
        self._leaves: dict[str, _Leaf] = {}
        self._root = self._grow(group, group.name, None, needed=True)
        self._now = -math.inf

    @property
    def due(self) -> float:
        """The time of the next timer `step`, or infinity."""
        waiting = [child.due for child in self._all() if child.due > self._now]
        return min(waiting, default=math.inf)

    def step(self, now: float, event: Event | None) -> list[Effect]:
        """Apply an event and return the effects to perform, in order."""
        self._now = now
        match event:
            case Started(role):
                leaf = self._leaves[role]
                if leaf.state == "starting":
                    leaf.state, leaf.trouble = "up", ""
            case RoleExited(role, why):
                self._ended(self._leaves[role], why)
            case RestartRequested(role):
                self._restart(role)
            case None:
                pass
        self._escalate()
        return list(self._reconcile(self._root))

    def status(self, role: str) -> RoleStatus:
        """Return the status of a role by path."""
        leaf = self._leaves[role]
        held = [one for one in (leaf, *_ancestors(leaf)) if one.due > self._now]
        due_s = max((one.due - self._now for one in held), default=0.0)
        if leaf.state != "down":
            return RoleStatus(leaf.state, leaf.restarts, leaf.trouble, 0.0)
        state: Literal["resting", "waiting"] = "resting" if any(one.resting for one in held) else "waiting"
        trouble = leaf.trouble or next((one.trouble for one in held if one.trouble), "")
        return RoleStatus(state, leaf.restarts, trouble, max(0.0, due_s))

    # Events.

    def _ended(self, leaf: _Leaf, why: str) -> None:
        was_wanted = leaf.state in ("starting", "up") and not self._is_ending(leaf)
        leaf.state, leaf.must_restart = "down", False
        if was_wanted:
            leaf.trouble = why
            self._count(leaf, why)

    def _is_ending(self, child: _Leaf | _Branch) -> bool:
        """Whether the child or an ancestor is being stopped."""
        return child.must_restart or any(branch.must_restart or branch.failed for branch in _ancestors(child))

    def _count(self, child: _Leaf | _Branch, why: str) -> None:
        """Handle an unexpected exit: schedule a restart or escalate."""
        branch = child.parent
        if branch is None:
            self._start_cooldown(child)
            return
        ends = branch.losses if child.needed else child.ends
        ends.append(self._now)
        while ends[0] <= self._now - branch.group.within_s:
            ends.popleft()
        if len(ends) > branch.group.restarts:
            ends.clear()
            if child.needed:
                often = f"{counted(branch.group.restarts + 1, 'time')} within {branch.group.within_s:g} s"
                branch.failed = branch.trouble = f"its roles exited {often}, most recently {child.path}: {why}"
            else:
                self._start_cooldown(child)
            return
        child.restarts += 1
        child.due = self._now + _backoff(MIN_BACKOFF_S, len(ends) - 2, MAX_BACKOFF_S)
        if not child.needed:
            return
        for other in self._bound_to(child, branch):
            other.must_restart = not other.is_down

    @staticmethod
    def _bound_to(child: _Leaf | _Branch, branch: _Branch) -> list[_Leaf | _Branch]:
        """Return the siblings that restart together with a child."""
        match branch.group.strategy:
            case "one_for_one":
                return []
            case "rest_for_one":
                return branch.children[branch.children.index(child) + 1 :]
            case "one_for_all":
                return [other for other in branch.children if other is not child]

    def _start_cooldown(self, child: _Leaf | _Branch) -> None:
        # Reset the backoff after a long stable period.
        child.cooldowns = 0 if self._now - child.due > MAX_COOLDOWN_S else child.cooldowns
        child.due = self._now + _backoff(MIN_COOLDOWN_S, child.cooldowns, MAX_COOLDOWN_S)
        child.cooldowns += 1
        child.resting = True

    def _restart(self, path: str) -> None:
        for child in self._all():
            is_below = f"{child.path}.".startswith(f"{path}.")
            is_above = f"{path}.".startswith(f"{child.path}.")
            if is_below or is_above:
                child.due, child.resting, child.cooldowns = -math.inf, False, 0
                child.ends.clear()
                if isinstance(child, _Branch):
                    child.losses.clear()
            if is_below and isinstance(child, _Leaf):
                child.must_restart = not child.is_down
                child.restarts += 1

    # Effects.

    def _escalate(self) -> None:
        """Escalate failed branches whose roles have all stopped."""
        while ended := next((one for one in self._branches() if one.failed and one.is_down), None):
            why, ended.failed, ended.begun = ended.failed, "", False
            if not self._is_ending(ended):
                self._count(ended, why)

    def _reconcile(self, branch: _Branch) -> Iterator[Effect]:
        """Reconcile a branch: perform pending stops, then start the roles that are due."""
        for child in reversed(branch.children):
            if child.must_restart or branch.failed:
                if not child.is_down:
                    yield from self._end(child)
                    return  # one at a time
                child.must_restart = False
        if self._now < branch.due:
            return
        branch.resting, branch.begun = False, True
        for child in branch.children:
            if isinstance(child, _Branch):
                yield from self._reconcile(child)
            elif child.is_down and self._now >= child.due:
                child.state, child.resting = "starting", False
                yield Start(child.path)
            if branch.group.strategy != "one_for_one" and not child.is_up and not child.resting:
                return  # later roles depend on it

    def _end(self, child: _Leaf | _Branch) -> Iterator[Effect]:
        if isinstance(child, _Leaf):
            if child.state != "stopping":
                child.state = "stopping"
                yield Stop(child.path)
            return
        for below in reversed(child.children):
            if not below.is_down:
                yield from self._end(below)
                return

    # -- the tree -----------------------------------------------------------------------------------------------------

    def _grow(self, group: Group, path: str, parent: _Branch | None, *, needed: bool) -> _Branch:
        branch = _Branch(path=path, needed=needed, parent=parent, group=group)
        for role in group.roles:
            branch.children.append(self._child(role, branch))
        return branch

    def _child(self, role: Role, parent: _Branch) -> _Leaf | _Branch:
        path = f"{parent.path}.{role.name}"
        if role.group is not None:
            return self._grow(role.group, path, parent, needed=role.needed)
        leaf = self._leaves[path] = _Leaf(path=path, needed=role.needed, parent=parent)
        return leaf

    def _all(self) -> Iterator[_Leaf | _Branch]:
        yield from self._leaves.values()
        yield from self._branches()

    def _branches(self) -> Iterator[_Branch]:
        """Yield all branches, root first."""
        waiting = deque([self._root])
        while waiting:
            branch = waiting.popleft()
            yield branch
            waiting += (child for child in branch.children if isinstance(child, _Branch))


def _ancestors(child: _Leaf | _Branch) -> Iterator[_Branch]:
    """Yield a child's ancestors, nearest first."""
    branch = child.parent
    while branch is not None:
        yield branch
        branch = branch.parent


def _backoff(first_s: float, times: int, longest_s: float) -> float:
    """Return a capped exponential backoff, or 0 if `times` is negative."""
    return 0.0 if times < 0 else backoff_delay(first_s, longest_s, doublings=times)
