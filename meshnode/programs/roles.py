"""Ecosystems as people declare them: parts that work together on one call, each with a process of its own.

    app.add(
        meshnode.ecosystem(
            "inference",
            coordinator=answer,                                # takes the call, and asks the others
            validator=check,                                   # a function: inputs -> dict
            processor="qa",                                    # a program of the app
            cache=meshnode.role("store", by="question"),       # with settings of its own
            monitor=watch,                                     # told of each call once it is over
        )
    )

    async def answer(inputs, session):
        found = await session.roles.cache(question=inputs["question"])
        ...

What a node needs to know of it is a `Group` of `Role`s: plain values. How they are supervised stands in
`meshnode.workers.ecosystems.supervisor`, what becomes of a call in `meshnode.workers.ecosystems.calls`.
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
#: Roles without which a call can be answered, unless `role(needed=True)` says otherwise.
SPARED = ("cache", MONITOR)
SPARED_TIMEOUT_S = 5.0  # a call does not wait longer for what it can do without
COORDINATED = 64  # calls that one coordinator has under way: it mostly waits for others

_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,63}")
_ROLE = re.compile(r"[A-Za-z][A-Za-z0-9_]{0,63}")


class Role(msgspec.Struct, frozen=True, kw_only=True):
    """One part, as nodes know it.

    program: what it runs, by its name in the app. needed: whether a call fails without it. tags: of the nodes that may
    run it. timeout_s: for one call of it; 0: what the whole call has left. by: the input whose value decides which node
    is asked, so that the same question finds the same cache. parallel: calls at once in its process; 0: as many as a
    worker takes. group: the ecosystem that it is, if it is one.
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
    """An ecosystem, as nodes know it: its roles in the order of their declaration, and how they are started again."""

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
    """What `role` declares."""

    run: str | Callable[..., Any] | Ecosystem
    needed: bool | None = None
    tags: Mapping[str, str] = field(default_factory=dict)
    timeout_s: float | None = None
    by: str = ""
    parallel: int = 0


@dataclass(frozen=True, kw_only=True)
class Ecosystem:
    """What `ecosystem` declares; `App.add` takes it."""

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
    """A role with settings of its own, for `ecosystem`.

    run: the name of a program, a function `(inputs, session=None) -> dict`, plain or async, or another ecosystem.
    needed: False lets a call go on without it, and says so; by default only "cache" and "monitor" are spared.
    tags: only nodes that carry all of them run it. timeout_s: for one call of it. by: the name of an input; equal
    values go to the same node while it lives. parallel: how many calls its process takes at once.
    """
    if not isinstance(run, str | Ecosystem) and not callable(run):
        raise AppError(f"a role is a program's name, a function or an ecosystem, not a {type(run).__name__}")
    if callable(run) and not inspect.isclass(run) and not (_takes(run, 1) or _takes(run, 2)):
        raise AppError(f"role {getattr(run, '__name__', run)!r}: the function must take (inputs) or (inputs, session)")
    if timeout_s is not None and not 0 < timeout_s < math.inf:
        raise AppError(f"a role's timeout_s is above 0, not {timeout_s}")
    if parallel < 0:
        raise AppError(f"a role's parallel is how many calls it takes at once, not {parallel}")
    return Part(run=run, needed=needed, tags=dict(tags or {}), timeout_s=timeout_s, by=by, parallel=parallel)


def _takes(function: Callable[..., Any], arguments: int) -> bool:
    try:
        inspect.signature(function).bind(*[None] * arguments)
    except TypeError:
        return False
    except ValueError:  # a builtin that doesn't tell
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
    """Roles that work together under one name, to be declared by `app.add(...)`. One of them is the coordinator.

    strategy: what is started again when a role's process ends: "one_for_one" it alone, "rest_for_one" also those that
    are declared after it, "one_for_all" all. restarts, within_s: if more are needed within so many seconds, the whole
    ecosystem ends here, and whatever it is a role of decides; the outermost rests for a while and begins anew.

    Raises AppError, naming what is wrong.
    """
    if strategy not in get_args(Strategy):
        allowed = ", ".join(map(repr, get_args(Strategy)))
        raise AppError(f"ecosystem {name!r}: strategy={strategy!r}; it is one of {allowed}")
    if restarts < 0 or not 0 < within_s < math.inf:
        raise AppError(f"ecosystem {name!r}: restarts is 0 or more, within_s above 0; not {restarts} and {within_s}")
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise AppError(f"ecosystem {name!r}: a name is a letter, then letters, digits, '_' or '-'")
    for one in roles:
        if not _ROLE.fullmatch(one):
            raise AppError(f"ecosystem {name!r}: a role's name is a letter, then letters, digits or '_', not {one!r}")
    if COORDINATOR not in roles:
        raise AppError(f"ecosystem {name!r} has no coordinator; give it one: coordinator=a function (inputs, session)")
    parts = {one: given if isinstance(given, Part) else role(given) for one, given in roles.items()}
    return Ecosystem(name=name, parts=parts, strategy=strategy, restarts=restarts, within_s=within_s)


def group_of(declared: Ecosystem, path: str | None = None) -> Group:
    """The same as nodes know it; functions stand there by the names that `builders_of` gives them."""
    path = path or declared.name
    return Group(
        name=path,
        roles=tuple(_role_of(name, part, f"{path}.{name}") for name, part in declared.parts.items()),
        strategy=declared.strategy,
        restarts=declared.restarts,
        within_s=declared.within_s,
    )


def _role_of(name: str, part: Part, path: str) -> Role:
    needed = name not in SPARED if part.needed is None else part.needed
    return Role(
        name=name,
        program=part.run if isinstance(part.run, str) else "" if isinstance(part.run, Ecosystem) else path,
        needed=needed,
        tags=dict(part.tags),
        timeout_s=part.timeout_s or (0.0 if needed else SPARED_TIMEOUT_S),
        by=part.by,
        parallel=part.parallel or (COORDINATED if name == COORDINATOR else 0),
        group=group_of(part.run, path) if isinstance(part.run, Ecosystem) else None,
    )


def builders_of(declared: Ecosystem, path: str | None = None) -> Iterator[tuple[str, Callable[[], Any]]]:
    """A builder, as `App.program` takes them, for each role that is a function."""
    path = path or declared.name
    for name, part in declared.parts.items():
        if isinstance(part.run, Ecosystem):
            yield from builders_of(part.run, f"{path}.{name}")
        elif not isinstance(part.run, str):
            yield f"{path}.{name}", _builder_of(part.run)


def _builder_of(function: Callable[..., Any]) -> Callable[[], Any]:
    if inspect.isclass(function):
        return function  # its objects are the program

    def build() -> Any:
        return function

    build.__module__ = getattr(function, "__module__", None) or type(function).__module__
    return build


def leaves(group: Group) -> Iterator[tuple[str, Role]]:
    """All roles that are no ecosystems themselves, by their paths."""
    for one in group.roles:
        if one.group is None:
            yield f"{group.name}.{one.name}", one
        else:
            yield from leaves(one.group)
