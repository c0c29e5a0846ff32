"""A mesh in one process for demo selection: direct calls replace sockets, Raft and workers."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from consensus.bft.messages import digest_of
from consensus.machines.composite import Machine
from consensus.machines.formats import NEWEST
from consensus.raft import client_sessions as clients
from meshnode.core.node_identity import node_id_of, verify
from meshnode.errors import MeshTimeout, UnknownMethod
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.mesh import Caller, Member
from tests.meshnode.current_release import TRAITS, inspection_reply
from tests.meshnode.instant_state import InstantState

SLOTS = 4


def keys_of(seed: int, nodes: int) -> dict[str, Ed25519PrivateKey]:
    """Derive deterministic keys from a seed, by node ID."""
    keys = [Ed25519PrivateKey.from_private_bytes(digest_of(f"node {n} of seed {seed}".encode())) for n in range(nodes)]
    return {node_id_of(key.public_key().public_bytes_raw()): key for key in keys}


class InProcessMesh:
    """One node's mesh. runs: the tasks that it has run. is_silent: it receives nothing."""

    def __init__(self, me: Member, state: InstantState, everyone: dict[str, InProcessMesh]) -> None:
        self.me = me
        self.state = state
        self.everyone = everyone
        self.handlers: dict[type, Callable] = {}
        self.described: dict = {}  # see `inspection_reply`
        self.runs = 0
        self.is_silent = False

    def members(self):
        return [one.me for one in self.everyone.values()]

    async def watch(self):
        """Evaluations also poll the members."""
        yield await asyncio.Event().wait()

    def serve(self, kind, responder):
        self.handlers[kind] = responder

    def publish(self, _event):
        """There are no subscribers."""

    def crash(self):
        """Go silent, and be known as dead."""
        self.is_silent = True
        self.me = msgspec.structs.replace(self.me, state="dead")

    async def cast(self, peer, message):
        if not self.is_silent and not self.everyone[peer].is_silent:
            self.everyone[peer].handlers[type(message)](message, Caller(self.me.node_id, 0))

    async def request(self, peer, message, *, timeout_s=30.0):
        other = self.everyone[peer]
        if type(message) not in other.handlers:
            raise UnknownMethod(message.command)
        if not other.is_silent and (described := inspection_reply(message, peer, **self.described)) is not None:
            return described
        other.runs += isinstance(message, RunTask) and not other.is_silent
        try:
            async with asyncio.timeout(timeout_s):
                if not other.is_silent:
                    reply = other.handlers[type(message)](message, Caller(self.me.node_id, 0))
                    reply = await reply if inspect.isawaitable(reply) else reply
                if other.is_silent:
                    await asyncio.Event().wait()
                return reply
        except TimeoutError:
            raise MeshTimeout(f"{peer} did not respond") from None


def form(names, program: str, worker: Callable) -> dict[str, InProcessMesh]:
    """Return the meshes of nodes that share one log. worker: handles each RunTask."""
    state = InstantState()
    state.machine = Machine(verify=verify)  # one that takes part in rounds
    state.machine.apply(1, clients.encode(clients.Open()))
    state.machine.format = NEWEST
    meshes: dict[str, InProcessMesh] = {}
    for name in names:
        me = Member(
            name=name,
            node_id=name,
            state="alive",
            address="",
            programs=frozenset({program}),
            slots=SLOTS,
            **TRAITS,
        )
        meshes[name] = InProcessMesh(me, state, meshes)
        meshes[name].serve(RunTask, worker)
    return meshes
