"""One node with the app, and a client without it."""

import contextlib

import pytest

import meshnode
from meshnode.core import user_types
from tests.e2e.conftest import Cluster
from tests.support.waiting import wait_until


@pytest.fixture(autouse=True)
def _without_app_types(monkeypatch):
    """Forget the types of the programs that earlier tests have served in this process."""
    monkeypatch.setattr(user_types, "_places", {})


@pytest.fixture(scope="package")
def cluster(tmp_path_factory):
    with contextlib.closing(Cluster(tmp_path_factory.mktemp("styles"))) as cluster:
        cluster.start("node-1", app=f"{__package__}.app:app", arguments=("--workers", "1"))
        yield cluster


@pytest.fixture(scope="package")
def mesh(cluster):
    with meshnode.connect(cluster.nodes[0].seed) as mesh:
        wait_until(lambda: any(one.slots for one in mesh.members()), "a worker")
        yield mesh
