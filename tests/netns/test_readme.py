"""Follows the README word for word, with a wheel that is installed outside the checkout."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import venv
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.docs.pages import ROOT, readme_blocks
from tests.e2e.conftest import PATIENCE_S, processes_with
from tests.netns.site import Site, open_site
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.xdist_group("netns"), pytest.mark.timeout(900)]

_, INSTALL, THREE_WAYS = readme_blocks("meshnode")
BY_INVITATION, BY_SEED, _ = THREE_WAYS.split("\n\n")  # tests/docker starts the third's compose file
SCRIPT, STAND_IN, ONE_MACHINE = readme_blocks("Submitting a script")
(THREE_HOSTS,) = readme_blocks("From one laptop to three hosts")
APP, EXAMPLES, EVALUATE = readme_blocks("Spreading an evaluation over the hosts")


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A new virtual environment with the wheel. No index is reachable, so it borrows the dependencies from this one."""
    assert INSTALL.splitlines()[-1].startswith("pip install '.[dspy]'")
    folder = tmp_path_factory.mktemp("installed")
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder], cwd=ROOT, check=True)
    venv.create(environment := folder / "venv", symlinks=True)
    python = environment / "bin/python"
    install = ["-m", "uv", "pip", "install", "--offline", "--no-deps", "--no-cache", "--python", python]
    subprocess.run([sys.executable, *install, *folder.glob("*.whl")], cwd=folder, check=True)
    (packages,) = environment.glob("lib/*/site-packages")
    (packages / "dependencies.pth").write_text("\n".join(one for one in sys.path if one.endswith("-packages")))
    found = subprocess.check_output([python, "-c", "import meshnode; print(meshnode.__file__)"], cwd=folder, text=True)
    assert Path(found.strip()).is_relative_to(environment)
    return environment


class Shell:
    """A user's shell on one host, with an empty home and a project folder in it."""

    def __init__(self, network: Site, host: str, installed: Path) -> None:
        self._namespace, home = network.lab.namespace(host), network.lab.folder / host
        self.folder = home / "project"
        self.folder.mkdir(parents=True)
        self._exports = ""
        self._environment = {
            "PATH": f"{installed}/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(home),
            "TMPDIR": network.lab.temporary,
            "LANG": "C.UTF-8",
            "LITELLM_LOCAL_MODEL_COST_MAP": "True",
        }

    def __call__(self, lines: str) -> str:
        """Run lines, which must all succeed, and return their output. Exported variables persist."""
        command = ["ip", "netns", "exec", self._namespace, "sh", "-ec", self._exports + lines]
        with tempfile.TemporaryFile("w+") as output:  # a background process would hold a pipe open
            code = subprocess.call(
                command, stdout=output, stderr=output, cwd=self.folder, env=self._environment, timeout=3 * PATIENCE_S
            )
            output.seek(0)
            text = output.read()
        assert code == 0, f"{lines}\n{text}"
        self._exports += "".join(re.findall(r"^export .*\n", lines, re.MULTILINE))
        return text

    def wait_for_model_server(self) -> None:
        """Wait for the server on port 8000, which a person would not outrun."""
        probe = "python -Ic 'import socket; print(socket.socket().connect_ex((\"127.0.0.1\", 8000)))'"
        wait_until(lambda: self(probe) == "0\n", "the model server")


def follow(lines: list[str], shells: dict[str, Shell]) -> str:
    """Run each line on the host in its prompt, with the token that the previous one printed. Return the last output."""
    output = ""
    for line in lines:
        host, _, command = line.partition("$ ")
        printed = re.search(r"^meshnode join (\S+)$", output, re.MULTILINE)
        output = shells[host](command.replace("TOKEN", printed[1]) if printed else command)
    return output


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Site]:
    with open_site(tmp_path, "lan") as opened:
        try:
            yield opened
        finally:
            for pid in processes_with("TMPDIR", opened.lab.temporary):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


@pytest.fixture
def servers(network: Site, installed: Path) -> dict[str, Shell]:
    network.add_host("b", "10.77.0.2")
    network.add_host("c", "10.77.0.3")
    return {f"host-{host}": Shell(network, host, installed) for host in "abc"}


def assert_the_mesh_survives_its_founder(network: Site, servers: dict[str, Shell]) -> None:
    def voters(shell: Shell) -> int:
        return len(json.loads(shell("meshnode status --json"))["voters"])

    wait_until(lambda: all(voters(shell) == 3 for shell in servers.values()), "three voters")
    for pid in processes_with("HOME", str(network.lab.folder / "a")):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    network.sh("a", "ip link set eth0 down")
    servers["host-b"]("meshnode vars register temperature float 0.7")
    assert "0.7" in servers["host-c"]("meshnode vars get temperature")


def test_three_invited_servers_survive_the_loss_of_one(network: Site, servers: dict[str, Shell]) -> None:
    follow(BY_INVITATION.splitlines()[1:], servers)
    assert_the_mesh_survives_its_founder(network, servers)


def test_three_servers_with_a_seed_survive_the_loss_of_one(network: Site, servers: dict[str, Shell]) -> None:
    keygen, *starts = BY_SEED.replace("host-a:", "10.77.0.1:").splitlines()[1:]  # the lab has no DNS
    follow([keygen], servers)
    for host in ("host-b", "host-c"):
        shutil.copy(servers["host-a"].folder / "mesh.key", servers[host].folder)
    for line in starts:
        follow([f"{line} --ready-file ready &"], servers)
        wait_until((servers[line.partition("$")[0]].folder / "ready").exists, line)
    assert_the_mesh_survives_its_founder(network, servers)


def test_one_machine_without_an_api_key(network: Site, installed: Path) -> None:
    shell = Shell(network, "a", installed)
    (shell.folder / "tune.py").write_text(SCRIPT)
    shell(STAND_IN)
    shell.wait_for_model_server()
    *commands, down = ONE_MACHINE.splitlines()
    _, first, second, page = map(shell, commands)
    assert "team: accounts" in first
    assert "team: accounts" in second
    assert "demos" in json.loads((shell.folder / "results/best.json").read_text())
    replay = json.loads(shell("meshnode runs wait last --json 2>/dev/null"))["replay"]
    assert replay["replayed"] > replay["requested"] == 0
    assert "http://127.0.0.1:7705/" in page
    assert "has stopped" in shell(down)


def test_a_server_a_box_behind_nat_and_a_laptop_in_six_commands(network: Site, installed: Path) -> None:
    network.sh("a", "iptables -A INPUT -i eth0 -p tcp --dport 7700 -j ACCEPT; iptables -A INPUT -i eth0 -j DROP")
    network.add_nat("box", "10.77.0.2")
    network.add_nat("laptop", "10.77.0.3")
    server, box, laptop = (Shell(network, host, installed) for host in ("a", "box", "laptop"))
    shells = {"server": server, "gpu-box": box, "laptop": laptop}
    server(STAND_IN)
    box("meshnode lm serve --port 8000 --model local-llama &")  # in place of vLLM
    server.wait_for_model_server()
    box.wait_for_model_server()
    (laptop.folder / "tune.py").write_text(SCRIPT)

    lines = THREE_HOSTS.splitlines()
    assert len(lines) <= 6
    output = follow(lines, shells)
    assert "team: accounts" in output
    assert "demos" in json.loads((laptop.folder / "results/best.json").read_text())

    members = json.loads(laptop("meshnode members --json"))
    assert sorted((one["role"], one["state"], "relay" in one) for one in members) == [
        ("client", "alive", True),
        ("node", "alive", False),
        ("node", "alive", True),
    ]
    assert "local-llama" in laptop("meshnode models")
    (laptop.folder / "app.py").write_text(APP)
    (laptop.folder / "dev.jsonl").write_text(EXAMPLES)
    assert "100.00" in laptop(EVALUATE.partition("\n")[2])
