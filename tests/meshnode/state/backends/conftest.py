"""Fixtures that give two independent users of each state backend."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass

import pytest
import pytest_asyncio

from meshnode.mesh import State
from meshnode.node.core.standalone_variables import open_backend
from meshnode.state.backends.log_backed_state import LogState
from meshnode.state.hold import Hold
from meshnode.state.sessions import Session, Sessions
from meshnode.state.variables import Variables
from tests.meshnode.nodes import Nodes


@dataclass
class User:
    """One user of a backend, with its variables, sessions and state."""

    variables: Variables
    session: Callable[..., Session]
    state: State
    hold: Callable[[str], Hold]


def user_of(state: LogState, name: str) -> User:
    sessions = Sessions(state, {}, name, name)
    return User(
        Variables(state, {}, name),
        lambda ttl_s=30.0: sessions.make(ttl_s, None),
        state,
        lambda held: Hold(sessions, held, 30.0, None),
    )


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["mesh", "memory", "redis"])
async def users(request: pytest.FixtureRequest) -> AsyncIterator[tuple[User, User]]:
    """Two users of one backend."""
    if request.param == "mesh":
        nodes = Nodes()
        try:
            here, there = await nodes.start("here"), await nodes.start("there", role="client")
            yield (
                User(here.variables, here.session, here.mesh.state, here.hold),
                User(there.variables, there.session, there.mesh.state, there.hold),
            )
        finally:
            await nodes.close()
        return
    name = secrets.token_hex(4)
    url = f"memory:{name}"
    if request.param == "redis":
        url = f"{request.getfixturevalue('redis_server').url}?prefix={name}"
    states = open_backend(url), open_backend(url)
    try:
        for state in states:
            await state.synced()
        yield user_of(states[0], "here"), user_of(states[1], "there")
    finally:
        for state in states:
            await state.close()
