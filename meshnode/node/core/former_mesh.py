"""Lets a founding node that restarted without its state rejoin its original mesh.

Such a node has no seeds, so it would found a second mesh, with fresh budgets. Its former peers send invitations to its
address, authenticated by the mesh key (`reconnect`). So do the members of a mesh to a seed that has founded another,
because it could not reach them. It acts on one:

    before founding             it listens briefly, and joins the sender instead
    while alone and unused      `meshnode start` restarts it with the sender as its seed
    otherwise                   it reports the split: meshes that both hold state never merge

Only a node with a mesh key and a non-loopback address listens before founding, for 2.5 s.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from consensus.machines.composite import Machine
from consensus.machines.ledger import NONE
from meshnode.cluster.membership.messages import JoinRequest
from meshnode.cluster.membership.service import Membership
from meshnode.core.addresses import is_loopback
from meshnode.core.host.local_cluster import cluster_apart_from, how_to_join
from meshnode.core.host.setup_advice import start_with
from meshnode.core.logs import get_logger
from meshnode.errors import JoinError
from meshnode.node.core.reconnect import INVITE_INTERVAL_S

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

log = get_logger("meshnode.membership")

LISTEN_S = INVITE_INTERVAL_S + 0.5
JOIN_S = 10.0
REPORT_S = 30.0  # a split is reported this long after the last invitation


class FormerMesh:
    """Handles invitations for one node.

    `seed`: the address of a former peer to join. The owner sets `restart` if it can replace the node with one that has
    this `seed`; `is_unused()` is whether nothing would be lost by that.
    """

    def __init__(self) -> None:
        self.seed: str | None = None
        self.restart: Callable[[], None] | None = None
        self.is_unused: Callable[[], bool] = lambda: False
        self.has_founded = False
        self._invitation = asyncio.Event()
        self._is_undecided = True
        self._split = ""
        self._split_at = -math.inf

    async def join_or_found(self, membership: Membership, config: Config) -> bool:
        """Join through the seeds or a former peer, or else found a mesh. Return True if founded. Raises JoinError."""
        if not config.insecure and config.role == "node":
            membership.on_other_mesh = self._on_other_mesh
            if membership.mesh_id is not None:
                # Invite first, or a restarted founder would reject this node permanently.
                await membership.invite_seeds(config.seeds)
            elif not config.seeds and config.port and not is_loopback(config.bind) and self.seed is None:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(LISTEN_S):
                        await self._invitation.wait()
        self._is_undecided = False
        if self.seed is not None:
            log.warning(
                "this node's former mesh is still running; rejoining it instead of founding another", peer=self.seed
            )
            try:
                return await membership.join([self.seed], JOIN_S)
            except JoinError as error:
                log.warning("cannot rejoin the former mesh", error=str(error))
                self.restart = None  # do not loop
            finally:
                self.seed = None
        self.has_founded = await membership.join(config.seeds, config.join_timeout_s, expect=config.bootstrap_expect)
        cluster = None if "seeds" in config.model_fields_set else cluster_apart_from(membership.mesh_id)
        if cluster is not None:
            log.warning(f"this process has a mesh of its own, apart from the local cluster; {how_to_join(cluster)}")
        return self.has_founded

    @property
    def problem(self) -> str | None:
        """A description of a recently detected split into two meshes, if any."""
        return self._split if time.monotonic() - self._split_at < REPORT_S else None

    def may_move(self) -> bool:
        """Return whether this node would give up its own mesh for an invitation."""
        return self.has_founded and self.restart is not None and self.is_unused()

    def _on_other_mesh(self, request: JoinRequest, own_mesh: str | None) -> bool:
        """Handle a request from a member of another mesh. Return whether this node is about to join that mesh."""
        if self.seed is not None or not request.inviter:
            return self.seed is not None
        if own_mesh is None:
            if self._is_undecided:
                self.seed = request.inviter
                self._invitation.set()
        elif self.restart is not None and self.may_move():
            self.seed = request.inviter
            self.restart()
        else:
            is_new = self.problem is None
            self._split_at = time.monotonic()
            self._split = (
                f"{request.name} has the same key but another mesh, with its own variables, locks and budgets, so "
                "choose the one to keep; to give up this one's state, stop each of its nodes, run `meshnode raft "
                f"forget` on its data directory, if any, and {start_with(f'--seed {request.inviter}')}"
            )
            if is_new:
                log.warning(self._split)
        return self.seed is not None


def holds_only_configuration(machine: Machine, declared: Collection[str]) -> bool:
    """Whether the state holds only what the configuration would recreate.

    That is the app's variables as declared, and configured limits that are unused.
    """
    return (
        all(one.declaration.name in declared and one.history[-1].what == "registered" for one in machine.variables)
        and all(account.ordered == NONE and not account.periods for _, account in machine.ledger)
        and not (len(machine.runs) or len(machine.sessions) or len(machine.rounds))
        and not (any(machine.api_keys) or any(machine.promotions) or any(machine.releases))
    )
