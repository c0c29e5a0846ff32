"""Fixtures for one shared image, which is always cleaned up.

The tests need a Docker engine: CI provides one (.ci/docker); elsewhere they are skipped without it. Testcontainers'
reaper image is not available everywhere, so these fixtures remove everything with the session's label.

MESHNODE_TEST_BASE_IMAGE   what to build on, instead of the Dockerfile's own
MESHNODE_TEST_CA           certificate authorities (PEM) that building needs to reach the package index
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from testcontainers.core.config import testcontainers_config
from testcontainers.core.docker_client import DockerClient
from testcontainers.core.image import DockerImage
from testcontainers.core.labels import LABEL_SESSION_ID, SESSION_ID

from tests.docker.containers import CLIENT

ROOT = Path(__file__).parents[2]
testcontainers_config.ryuk_disabled = True


def lacking(why: str) -> None:
    """Skip the test because a prerequisite is missing; fail in CI."""
    if os.environ.get("CI") == "true":
        pytest.fail(why)
    pytest.skip(why)


@pytest.fixture(scope="session")
def engine() -> Iterator[DockerClient]:
    try:
        client = DockerClient(**CLIENT)
    except Exception as error:  # our docker/ folder hides the library's types from mypy
        lacking(f"Docker is unreachable: {error}")
        raise
    try:
        yield client
    finally:
        remove_all(client)
        client.client.close()


def remove_all(client: DockerClient) -> None:
    """Remove the containers, volumes and networks that this session created."""
    ours = {"label": f"{LABEL_SESSION_ID}={SESSION_ID}"}
    for container in client.client.containers.list(all=True, filters=ours):
        container.remove(force=True, v=True)
    for network in client.client.networks.list(filters=ours):
        network.remove()


@pytest.fixture(scope="session")
def context(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the checkout. If this environment has the pinned versions, the image gets them too."""
    context = tmp_path_factory.mktemp("context")
    for name in ("pyproject.toml", "README.md", "LICENSE", ".dockerignore"):
        shutil.copy(ROOT / name, context)
    for name in ("channels", "consensus", "meshnode", "docker", "examples"):
        shutil.copytree(
            ROOT / name, context / name, ignore=shutil.ignore_patterns("__pycache__", "mesh.key", "node.token")
        )
    if not Path(sys.prefix, "unpinned").exists():  # see .ci/install.py
        shutil.copy(ROOT / ".ci" / "pins.txt", context / "docker" / "constraints.txt")
    if authorities := os.environ.get("MESHNODE_TEST_CA"):
        shutil.copy(authorities, context / "docker" / "certificates" / "test.crt")
    return context


@pytest.fixture(scope="session")
def image(engine: DockerClient, context: Path) -> Iterator[str]:
    """The image of this checkout, built once."""
    base = os.environ.get("MESHNODE_TEST_BASE_IMAGE")
    # Without registry access, the package index may only be reachable from the host network.
    build_options: dict[str, Any] = {"buildargs": {"BASE_IMAGE": base}, "network_mode": "host"} if base else {}
    building = DockerImage(
        path=context,
        docker_client_kw=CLIENT,
        dockerfile_path="docker/Dockerfile",
        tag=f"meshnode-test:{SESSION_ID[:8]}",
        **build_options,
    )
    try:
        building.build()
        yield str(building)
    finally:
        remove_all(engine)  # an image goes only after its containers
        building.remove()
