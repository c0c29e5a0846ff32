"""Gives each node of a `Cluster` its own network namespace, so that its links can be cut. This needs root."""

import tempfile
from contextlib import contextmanager
from pathlib import Path

from meshnode.testing import Cluster
from meshnode.testing.hosts import ProcessHosts
from tests.netns.conftest import Lab

CLIENT = "client"
#: The users' host also runs the vendor. It is never cut off, so the history and the bill stay complete.
USERS = "users"
HOSTS = {"node-1": "a", "node-2": "b", "node-3": "c", CLIENT: "d", USERS: "e"}
DIRECTIONS = ("both ways", "outgoing", "incoming")


class Network:
    """The hosts of three nodes, a client and the users, by those names."""

    def __init__(self, lab):
        self._lab = lab

    def address(self, name):
        return self._lab.address(HOSTS[name])

    def inside(self, name):
        return self._lab.inside(HOSTS[name])

    @contextmanager
    def cut_off(self, name, direction):
        """Drop the packets between one member and all others, in one of the `DIRECTIONS`."""
        for other in HOSTS.keys() - {name, USERS}:
            if direction != "incoming":
                self._lab.cut(HOSTS[name], HOSTS[other])
            if direction != "outgoing":
                self._lab.cut(HOSTS[other], HOSTS[name])
        try:
            yield
        finally:
            self._lab.heal()


class NetworkCluster(Cluster):
    def __init__(self, network, *arguments, **options):
        super().__init__(*arguments, **options)
        self._network = network

    def _make_hosts(self, project):
        hosts = super()._make_hosts(project)
        return _NetworkHosts(self._network, hosts._directory, hosts._folder, hosts._variables)


class _NetworkHosts(ProcessHosts):
    def __init__(self, network, *arguments):
        super().__init__(*arguments)
        self._network = network

    def start(self, name, seeds):
        with self._network.inside(name):
            super().start(name, seeds)

    def _environment(self, name):
        address = self._network.address(name)
        return super()._environment(name) | {"MESHNODE_BIND": address, "MESHNODE_HTTP_BIND": address}


@contextmanager
def private_hosts():
    """Yield a `Network`, with this thread on the users' host. Raises NoNamespaces."""
    with tempfile.TemporaryDirectory() as folder:
        lab = Lab(Path(folder), tuple(HOSTS.values()))
        try:
            lab.build()
            with (network := Network(lab)).inside(USERS):
                yield network
        finally:
            lab.close()
