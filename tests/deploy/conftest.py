"""Fixtures for the tests of `make deploy-test`, which runs each file in tests/deploy/sandbox."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.deploy.lab import ADDRESS, ROOT, SCRIPT, lab, run, start, succeeds
from tests.deploy.vendor import Vendor
from tests.docs.readme_tour import Shell, save_project
from tests.support.waiting import wait_until

IS_SANDBOXED = "DEPLOY_SANDBOX" in os.environ
collect_ignore_glob = [] if IS_SANDBOXED else ["test_*.py"]


@pytest.fixture(scope="session", autouse=True)
def _image():
    """Start Docker and build the shipped Dockerfile. Unchanged layers come from earlier runs."""
    if not IS_SANDBOXED:  # a file that is named on the command line is collected in any case
        pytest.skip("this test reconfigures its machine; run it with `make deploy-test`")
    run(f"ip address add {ADDRESS} dev lo")
    start("dockerd", f"--data-root={lab()}/docker --iptables=false --bridge=none")
    start(sys.executable, f"-m http.server --bind 127.0.0.1 --directory {lab()}/wheels 8080")
    wait_until(lambda: succeeds("docker info"), "Docker")
    run("docker container prune --force && docker volume prune --force && docker network prune --force")
    if not succeeds("docker image inspect debian"):
        run(f"docker import -c 'ENV PIP_NO_INDEX=1 PIP_FIND_LINKS=http://127.0.0.1:8080' {lab()}/debian.tar debian")
    build = f"docker build --network host --build-arg BASE_IMAGE=debian -f {ROOT}/docker/Dockerfile {ROOT}"
    run(f"{build} --target build -t meshnode-build")  # the tag protects its layers from the pruning
    run(f"{build} -t meshnode && docker image prune --force")
    run("docker network create lab")
    yield
    subprocess.run("docker ps -q | xargs -r docker rm --force --volumes", shell=True, capture_output=True)


@pytest.fixture
def vendor():
    with Vendor() as running:
        yield running


@pytest.fixture
def user(tmp_path):
    """A shell outside the tested system, in a folder with the README's project and `script.py`."""
    # With other packages than the hosts', each job would first try to download the differences.
    container = run("docker create meshnode").strip()
    for folder in ("/opt/meshnode", "/opt/image-python"):
        run(f"rm -rf {folder}; docker cp {container}:{folder} /opt")  # tar fails if the overlay renumbers an inode
    run(f"docker rm --volumes {container}")
    shell = Shell(tmp_path, Path("/opt/meshnode"), tempfile.gettempdir())
    save_project(shell)
    (shell.folder / "script.py").write_text(SCRIPT)
    return shell
