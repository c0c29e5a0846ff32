"""The `mesh_cluster` fixture. Enable it in conftest.py: `pytest_plugins = ["meshnode.testing.plugin"]`."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import suppress

import pytest

from meshnode.errors import MeshError
from meshnode.testing.cluster import FAILURE_LOG_LINES, Cluster


@pytest.fixture
def mesh_cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A running `Cluster`, with the arguments of the test's `mesh_cluster` marker."""
    marker = request.node.get_closest_marker("mesh_cluster")
    with Cluster(*marker.args, **marker.kwargs) if marker else Cluster() as cluster:
        yield cluster


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker."""
    config.addinivalue_line("markers", "mesh_cluster(nodes, **options): the arguments of meshnode.testing.Cluster")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Show the logs of each cluster that a failed test got from a fixture."""
    report = yield
    if report.failed and report.when == "call":
        for name, value in getattr(item, "funcargs", {}).items():
            if isinstance(value, Cluster):
                with suppress(MeshError):  # it is not running
                    report.sections.append((f"Captured log of {name}", value.logs(lines=FAILURE_LOG_LINES)))
    return report
