"""Decides how a command reaches its mesh. The first of these applies:

--node                   that node's HTTP API
--seed                   a temporary client, which joins through the seed
MESHNODE_SEEDS           a local node of that mesh, or else a temporary client; a job sets it, and pays for the work
a node on this machine   its HTTP API; among several, those of the saved mesh
the saved mesh           a temporary client, because this machine's node is stopped
"""

from __future__ import annotations

import os
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshnode.cli.common.output import print_status
from meshnode.cli.common.warning_output import print_warning
from meshnode.core.host import join_settings
from meshnode.core.host.local_cluster import cluster_apart_from, is_in_cluster
from meshnode.core.host.node_registry import (
    LocalNode,
    are_one_mesh,
    cluster_node_names,
    find,
    find_any,
    my_nodes,
    running,
    running_elsewhere,
)
from meshnode.core.host.saved_mesh import load_saved_mesh
from meshnode.core.host.seeds_variable import SEEDS_VARIABLE, misspelled_variables, seeds_from_environment
from meshnode.errors import JoinError, MeshError, Unreachable
from meshnode.recovery import Reason

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

OPTIONAL_JOIN_TIMEOUT_S = 10.0  # for a command that can do without the mesh


@dataclass
class MeshConnection:
    """The connection flags of a command. Nothing is contacted until a method needs it, and `close` undoes that.

    app: run programs in this process. no_mesh: ignore MESHNODE_SEEDS, local nodes and the saved mesh.
    """

    node: str | None = None
    seeds: tuple[str, ...] = ()
    key_file: Path | None = None
    app: str | None = None
    no_mesh: bool = False
    _client: LocalNode | MeshError | None = field(default=None, init=False)
    _has_used_cluster: bool = field(default=False, init=False)
    _stack: ExitStack = field(default_factory=ExitStack, init=False)

    def close(self) -> None:
        """Stop the temporary client, if one was started."""
        self._stack.close()

    @property
    def is_explicit(self) -> bool:
        """Whether a flag names the mesh."""
        return self.node is not None or bool(self.seeds)

    @cached_property
    def variable_seeds(self) -> tuple[str, ...]:
        """The seeds in MESHNODE_SEEDS, unless a flag overrides them. Raises ConfigError."""
        if self.is_explicit or (self.no_mesh and not _is_in_job()):
            return ()
        for name in misspelled_variables():
            print_warning(f"there is no variable {name}, so it names no mesh; did you mean {SEEDS_VARIABLE}?")
        return seeds_from_environment()

    @property
    def follows_variable(self) -> bool:
        """Whether the user has chosen the mesh with MESHNODE_SEEDS."""
        return bool(self.variable_seeds) and not _is_in_job()

    @cached_property
    def _local_mesh_id(self) -> str | None:
        """The mesh of `variable_seeds`, if one of its nodes runs on this machine."""
        member = join_settings.local_member_of(self.variable_seeds, running()) if self.variable_seeds else None
        return None if member is None else member.mesh_id

    @cached_property
    def is_temporary(self) -> bool:
        """Whether the mesh is reached through a temporary client, which ends with the command."""
        if self.is_explicit:
            return bool(self.seeds)
        if self.variable_seeds:
            return self._local_mesh_id is None
        return not running() and load_saved_mesh() is not None

    @property
    def has_several_nodes(self) -> bool:
        """Whether several nodes run on this machine, and the command will use one without being told which."""
        return not self.is_explicit and not self.is_temporary and len(running()) > 1

    @property
    def is_in_process(self) -> bool:
        """Whether evaluations are coordinated by a node in this process instead of a running one."""
        return self.app is not None or self.is_temporary

    @property
    def is_cluster_down(self) -> bool:
        """Whether this command has used a local cluster that `cluster down` has stopped since."""
        return self._has_used_cluster and not cluster_node_names()

    def flags(self) -> list[str]:
        """Return the flags with which another command reaches the same mesh."""
        if not self.seeds:
            return [] if self.node is None else ["--node", self.node]
        return ["--seed", self.seeds[0], *([] if self.key_file is None else ["--mesh-key", str(self.key_file)])]

    def any_node(self) -> LocalNode:
        """Return a node for a mesh-wide request. Raises MeshError."""
        if self.is_temporary:
            return self._temporary_client()
        return self._noting_cluster(find_any(self.node, self._local_mesh_id))

    def own_node(self) -> LocalNode:
        """Return the node for a request that only it can serve: the named or local one, or the seed if it is local."""
        if not self.is_temporary:
            return self._noting_cluster(find(self.node, self._local_mesh_id))
        if self.follows_variable:
            raise MeshError(
                f"no node is running here in the mesh of {SEEDS_VARIABLE}; start one, or choose a node with --node",
                reason=Reason.NO_LOCAL_NODE,
            )
        if not self.seeds:
            why = running_elsewhere() or "this machine's node is stopped; start it: meshnode up"
            raise MeshError(why, reason=Reason.NO_LOCAL_NODE)
        if (local := join_settings.local_node_at(self.seeds)) is None:
            raise MeshError(
                f"this command needs the HTTP port of the node at {self.seeds[0]}; run it on that machine, or use "
                "--node HOST:HTTPPORT"
            )
        return local

    def route_to(self, host: str | None) -> tuple[LocalNode, str | None]:
        """Return the node to contact about one host, and that host's name unless it is the contacted node.

        host: the value of --on. It defaults to the named or local node, or to the seed of a temporary client.
        """
        if host is not None:
            return self.any_node(), host
        if not self.is_temporary:
            return self.own_node(), None
        client = self.any_node()
        if (host := join_settings.member_at(client, self._mesh_settings["seeds"])) is None:
            raise MeshError("no member has the seed's address; choose one from `meshnode members` with --on HOST")
        if self.follows_variable:
            print_status(f"no node of this mesh is running here, so {host} responds; choose another with --on HOST")
        elif not self.seeds and load_saved_mesh() is not None:
            print_status("this machine's node is stopped, so another member responds; `meshnode up` starts it")
        return client, host

    def optional_node(self) -> LocalNode | None:
        """Return a node of this machine's mesh, for a command that can do without it. Warns if it is unreachable."""
        if not self.is_temporary:
            return self.any_node() if are_one_mesh(my_nodes(self._local_mesh_id)) else None
        if load_saved_mesh() is None and not self.follows_variable:
            return None
        try:
            return self._temporary_client(join_timeout_s=OPTIONAL_JOIN_TIMEOUT_S)
        except (JoinError, Unreachable) as error:
            print_status(f"warning: continuing without the mesh: {error}")
            return None

    def client_config(self) -> Config:
        """Configure a temporary client of the mesh. Raises MeshError if there is no mesh to join."""
        return self._config(self._mesh_settings)

    def standalone_config(self) -> Config:
        """Configure a temporary node that ignores this machine's mesh, but not the seeds of its configuration file.

        With `variable_seeds` it is a client, so that an enclosing job pays for its work.
        """
        if self.variable_seeds:
            return self.client_config()
        config = self._config({})
        if config.sources["seeds"].startswith(SEEDS_VARIABLE):  # which --no-mesh overrides
            return config.model_copy(update={"seeds": ()})
        return config.model_copy(update={"seeds": config.seeds})  # as if given, so that the node knows it is meant

    def optional_mesh_config(self, *, use_local_nodes: bool) -> Config:
        """Configure a temporary node that is a client if this machine has a mesh, and standalone otherwise.

        use_local_nodes: a running node's mesh is required, for its limits. Otherwise it is joined as by `connect`.
        """
        if self.no_mesh:
            return self.standalone_config()
        if self.is_explicit or (use_local_nodes and running()):
            return self.client_config()
        standalone = self.standalone_config()
        if standalone.seeds:
            return standalone
        mesh = join_settings.settings_for_my_mesh(print_warning, "add --no-mesh")
        if mesh:
            return self._config(mesh)
        return standalone.model_copy(update={"tags": {**standalone.tags, join_settings.FALLBACK_TAG: "true"}})

    def _noting_cluster(self, node: LocalNode) -> LocalNode:
        """Return the chosen node. Remember if it belongs to the local cluster, and warn if it was preferred to that."""
        self._has_used_cluster = self._has_used_cluster or is_in_cluster(node.node_id)
        cluster = cluster_apart_from(node.mesh_id) if self.node is None and not self.variable_seeds else None
        if cluster is not None:
            flag = f"--node {cluster['name']}" if self.app is None else f"--seed {cluster['gossip']}"
            print_warning(f"{join_settings.USING_SAVED_MESH}; for the cluster, add {flag}")
        return node

    @cached_property
    def _mesh_settings(self) -> dict[str, Any]:
        if self.seeds:
            return {"seeds": self.seeds}
        if self.follows_variable:
            return join_settings.settings_for_variable(self.variable_seeds, print_warning)
        if self.variable_seeds:
            return {"seeds": self.variable_seeds}  # exactly these tell a client that its job pays
        if not self.is_temporary:
            return join_settings.settings_for_node(self.any_node())
        saved = join_settings.settings_for_saved_mesh()
        if saved is None or not saved["seeds"]:
            raise Unreachable(join_settings.why_no_seed())
        return saved

    def _config(self, mesh: dict[str, Any], *, http: bool = False) -> Config:
        from meshnode.cli.connection.temporary_node import temporary_node_config

        # A key that was found with the seeds belongs to them, whatever the environment says.
        given = {"seeds": mesh.get("seeds"), "key_file": self.key_file or mesh.get("key_file")}
        given |= {"http": True} if http else {"app": self.app}
        return temporary_node_config(given, mesh)

    def _temporary_client(self, **defaults: Any) -> LocalNode:
        from meshnode.cli.connection.temporary_node import serve_temporary_node

        if self._client is None:
            try:
                config = self._config({**self._mesh_settings, **defaults}, http=True)
                self._client = self._stack.enter_context(serve_temporary_node(config))
            except MeshError as error:
                self._client = error  # a later request must not wait for the same failure again
        if isinstance(self._client, MeshError):
            raise self._client
        return self._client


def _is_in_job() -> bool:
    from meshnode.core.actor import JOB_VARIABLE

    return JOB_VARIABLE in os.environ
