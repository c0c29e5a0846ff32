"""Follows the README on the cluster of `docker/up`, from a shell outside the containers."""

import os
import re
import secrets
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.docker.containers import left_of
from tests.docs.readme_tour import IN_DOCKER, Shell, take_the_tour
from tests.support.ports import free_base
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1200)]


def test_the_readme_works_from_the_users_own_shell(engine, image, context, tmp_path):
    project, port = f"mn{secrets.token_hex(4)}", free_base()
    settings = {"COMPOSE_PROJECT_NAME": project, "MESHNODE_IMAGE": project}
    settings |= {"JOIN_PORT": str(port), "MESHNODE_PAGE_PORT": str(port + 5)}
    if base := os.environ.get("MESHNODE_TEST_BASE_IMAGE"):
        settings |= {"BASE_IMAGE": base, "BUILD_NETWORK": "host"}

    def in_checkout(line):
        return subprocess.check_output(line, shell=True, cwd=context, env=os.environ | settings, text=True)

    _, up, join = IN_DOCKER.splitlines()
    with tempfile.TemporaryDirectory() as temporary, ExitStack() as stack:
        stack.callback(in_checkout, f"docker/down --delete; docker image rm {project}")
        printed = re.search(join.replace("TOKEN", r"\S+"), in_checkout(up))[0]
        published = [bound for one in left_of(engine, project)[0] for bound in one.ports.values() if bound]
        assert [one["HostIp"] for bound in published for one in bound] == ["127.0.0.1"] * 2
        shell = Shell(tmp_path, Path(sys.prefix), temporary)
        shell(printed)
        stack.callback(shell, "meshnode down --leave")
        wait_until(lambda: "1 may fail" in shell("meshnode status"), "three voters")
        take_the_tour(shell, None)
        shell("kill $(cat ../watch.pid)")  # it would wait for the node to return
