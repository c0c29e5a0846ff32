"""Declares ecosystems: roles that cooperate on one call, each in its own process.

    async def answer(inputs, session):
        found = await session.roles.cache(question=inputs["question"])
        ...

    app.add(
        meshnode.ecosystem(
            "inference",
            coordinator=answer,                           # receives the call and calls the other roles
            validator=check,                              # a function: inputs -> dict
            processor="qa",                               # a program of the app
            cache=meshnode.role("store", by="question"),  # with its own settings
            monitor=watch,                                # notified after each call
        )
    )

Nodes use the serializable form, a `Group` of `Role`s. `meshnode.workers.ecosystems` supervises and runs them.
"""

from __future__ import annotations

import inspect
import math
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, TypeAlias, get_args

import msgspec

from meshnode.errors import AppError

Strategy: TypeAlias = Literal["one_for_one", "rest_for_one", "one_for_all"]

COORDINATOR = "coordinator"
MONITOR = "monitor"
#: Roles that are optional by default.
OPTIONAL_ROLES = ("cache", MONITOR)
OPTIONAL_TIMEOUT_S = 5.0  # default timeout of an optional role
COORDINATOR_CONCURRENCY = 64  # default concurrency of a coordinator, which mostly waits

_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,63}")
_ROLE = re.compile(r"[A-Za-z][A-Za-z0-9_]{0,63}")


class Role(msgspec.Struct, frozen=True, kw_only=True):
    """The serializable form of a role; see `role` for the fields.

    A `timeout_s` of 0 means the call's remaining time, and a `parallel` of 0 the worker default. `group` is set for a
    nested ecosystem.
    """

    name: str
    program: str = ""
    needed: bool = True
    tags: dict[str, str] = {}
    timeout_s: float = 0.0
    by: str = ""
    parallel: int = 0
    group: Group | None = None


class Group(msgspec.Struct, frozen=True, kw_only=True):
    """The serializable form of an ecosystem: its roles in declaration order, and its restart policy."""

    name: str
    roles: tuple[Role, ...] = ()
    strategy: Strategy = "one_for_one"
    restarts: int = 5
    within_s: float = 60.0

    def role(self, name: str) -> Role | None:
        """The role of that name."""
        return next((role for role in self.roles if role.name == name), None)


@dataclass(frozen=True, kw_only=True)
class Part:
    """A role declaration, as returned by `role`."""

    run: str | Callable[..., Any] | Ecosystem
    needed: bool | None = None
    tags: Mapping[str, str] = field(default_factory=dict)
    timeout_s: float | None = None
    by: str = ""
    parallel: int = 0


@dataclass(frozen=True, kw_only=True)
class Ecosystem:
    """An ecosystem declaration, as returned by `ecosystem` and passed to `App.add`."""

    name: str
    parts: Mapping[str, Part]
    strategy: Strategy
    restarts: int
    within_s: float


def role(
    run: str | Callable[..., Any] | Ecosystem,
    *,
    needed: bool | None = None,
    tags: Mapping[str, str] | None = None,
    timeout_s: float | None = None,
    by: str = "",
    parallel: int = 0,
) -> Part:
    """Declare a role with its own settings, for use in `ecosystem`.

    Args:
        run: a program name, a sync or async function `(inputs, session=None) -> dict`, or another ecosystem.
        needed: False lets calls skip the role if it fails; only "cache" and "monitor" are optional by default.
        tags: required node tags.
        timeout_s: per call.
        by: an input name; equal values are routed to the same node.
        parallel: concurrent calls per process.
    """
    if not isinstance(run, str | Ecosystem) and not callable(run):
        raise AppError(f"a role must be a program's name, a function or an ecosystem, not a {type(run).__name__}")
    if callable(run) and not inspect.isclass(run) and not (_takes(run, 1) or _takes(run, 2)):
        raise AppError(f"role {getattr(run, '__name__', run)!r}: the function must take (inputs) or (inputs, session)")
    if timeout_s is not None and not 0 < timeout_s < math.inf:
        raise AppError(f"a role's timeout_s must be above 0, not {timeout_s}")
    if parallel < 0:
        raise AppError(f"a role's parallel must be at least 0, not {parallel}")
    return Part(run=run, needed=needed, tags=dict(tags or {}), timeout_s=timeout_s, by=by, parallel=parallel)


def _takes(function: Callable[..., Any], arguments: int) -> bool:
    try:
        inspect.signature(function).bind(*[None] * arguments)
    except TypeError:
        return False
    except ValueError:  # a builtin without a signature
        return True
    return True


def ecosystem(
    name: str,
    /,
    *,
    strategy: Strategy = "one_for_one",
    restarts: int = 5,
    within_s: float = 60.0,
    **roles: str | Callable[..., Any] | Ecosystem | Part,
) -> Ecosystem:
    """Group roles, including a coordinator, into an ecosystem for `app.add(...)`.

    Raises AppError for an invalid declaration.

    Args:
        strategy: which roles restart when one exits: that role ("one_for_one"), also those declared after it
            ("rest_for_one"), or all ("one_for_all"). After more than `restarts` restarts in `within_s` seconds, the
            ecosystem stops on that node and escalates to its parent; the outermost restarts after a cooldown.
    """
    if strategy not in get_args(Strategy):
        allowed = ", ".join(map(repr, get_args(Strategy)))
        raise AppError(f"ecosystem {name!r}: strategy={strategy!r}; expected one of {allowed}")
    if restarts < 0 or not 0 < within_s < math.inf:
        raise AppError(
            f"ecosystem {name!r}: restarts must be 0 or more and within_s above 0, not {restarts} and {within_s}"
        )
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise AppError(f"ecosystem {name!r}: a name must be a letter followed by letters, digits, '_' or '-'")
    for one in roles:
        if not _ROLE.fullmatch(one):
            raise AppError(
                f"ecosystem {name!r}: a role's name must be a letter followed by letters, digits or '_', not {one!r}"
            )
    if COORDINATOR not in roles:
        raise AppError(f"ecosystem {name!r} has no coordinator; give it one: coordinator=a function (inputs, session)")
    parts = {one: given if isinstance(given, Part) else role(given) for one, given in roles.items()}
    return Ecosystem(name=name, parts=parts, strategy=strategy, restarts=restarts, within_s=within_s)


def group_of(declared: Ecosystem, path: str | None = None) -> Group:
    """Convert a declaration to its serializable form. Functions are named as in `builders_of`."""
    path = path or declared.name
    return Group(
        name=path,
        roles=tuple(_role_of(name, part, f"{path}.{name}") for name, part in declared.parts.items()),
        strategy=declared.strategy,
        restarts=declared.restarts,
        within_s=declared.within_s,
    )


def _role_of(name: str, part: Part, path: str) -> Role:
    needed = name not in OPTIONAL_ROLES if part.needed is None else part.needed
    if isinstance(part.run, str):
        program = part.run
    elif isinstance(part.run, Ecosystem):
        program = ""
    else:
        program = path
    return Role(
        name=name,
        program=program,
        needed=needed,
        tags=dict(part.tags),
        timeout_s=part.timeout_s or (0.0 if needed else OPTIONAL_TIMEOUT_S),
        by=part.by,
        parallel=part.parallel or (COORDINATOR_CONCURRENCY if name == COORDINATOR else 0),
        group=group_of(part.run, path) if isinstance(part.run, Ecosystem) else None,
    )


def builders_of(declared: Ecosystem, path: str | None = None) -> Iterator[tuple[str, Callable[[], Any]]]:
    """Return a program builder for each role that is a function."""
    path = path or declared.name
    for name, part in declared.parts.items():
        if isinstance(part.run, Ecosystem):
            yield from builders_of(part.run, f"{path}.{name}")
        elif not isinstance(part.run, str):
            yield f"{path}.{name}", _builder_of(part.run)


def _builder_of(function: Callable[..., Any]) -> Callable[[], Any]:
    if inspect.isclass(function):
        return function  # a class is its own builder

    def build() -> Any:
        return function

    build.__module__ = getattr(function, "__module__", None) or type(function).__module__
    return build


def leaves(group: Group) -> Iterator[tuple[str, Role]]:
    """Yield (path, role) for each role, descending into nested ecosystems."""
    for one in group.roles:
        if one.group is None:
            yield f"{group.name}.{one.name}", one
        else:
            yield from leaves(one.group)
