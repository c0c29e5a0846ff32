"""The current actor: the sender of an HTTP request, a job's submitter, or this process's Unix user."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from contextvars import ContextVar
from typing import NamedTuple
from urllib.parse import unquote

from meshnode.core.host.user_directories import unix_user

#: In a job's processes: its id, and the user who submitted it.
JOB_VARIABLE = "_MESHNODE_JOB"
JOB_USER_VARIABLE = "_MESHNODE_JOB_USER"


class Actor(NamedTuple):
    """The author of a change.

    name: the verified identity: "node-token", "shared-key", "user:NAME", "unix:NAME" or "anonymous".
    client: the peer's IP address. claimed_user: the request's `From` header, which is not verified.
    """

    name: str
    client: str = ""
    claimed_user: str = ""


_actor: ContextVar[Actor | None] = ContextVar("actor", default=None)


def current_actor() -> Actor:
    """Return the actor of the current HTTP request, or else this process's Unix user."""
    return _actor.get() or Actor(f"unix:{unix_user()}")


def current_user() -> str:
    """Return the current actor's user name, which may be only claimed. Empty if it is unknown."""
    actor = _actor.get()
    if actor is None:
        return os.environ.get(JOB_USER_VARIABLE) or unix_user()
    kind, _, name = actor.name.partition(":")
    return name if kind in ("unix", "user") else unquote(actor.claimed_user)


@contextlib.contextmanager
def acting_as(actor: Actor) -> Iterator[None]:
    """Attribute the changes made in this block to `actor`."""
    token = _actor.set(actor)
    try:
        yield
    finally:
        _actor.reset(token)
