"""Follows the README word for word, with a wheel that is installed outside the checkout."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import venv
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.docs.pages import ROOT, blocks
from tests.docs.readme_tour import (
    BY_SEED,
    CLUSTER_UP,
    EXEC,
    INSTALL,
    MODEL,
    OPTIMIZE,
    SCRIPT,
    SELECTED,
    SUBMIT,
    Shell,
    save_project,
    take_the_tour,
)
from tests.e2e.conftest import processes_with
from tests.netns.site import Site, open_site
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.xdist_group("netns"), pytest.mark.timeout(900)]

BY_INVITATION = next(blocks(ROOT / "docs/guides/three-hosts.md")).text
THREE_HOSTS = next(one.text for one in blocks(ROOT / "docs/operating.md") if "gpu-box$" in one.text)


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


def shell_on(network: Site, host: str, installed: Path) -> Shell:
    prefix = ["ip", "netns", "exec", network.lab.namespace(host)]
    return Shell(network.lab.folder / host, installed, network.lab.temporary, prefix)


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
    return {f"host-{host}": shell_on(network, host, installed) for host in "abc"}


def assert_the_mesh_survives_its_founder(network: Site, servers: dict[str, Shell]) -> None:
    def voters(shell: Shell) -> int:
        return len(json.loads(shell("meshnode status --json"))["voters"])

    wait_until(lambda: all(voters(shell) == 3 for shell in servers.values()), "three voters")
    for pid in processes_with("HOME", str(network.lab.folder / "a")):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    network.sh("a", "ip link set eth0 down")
    servers["host-b"]("meshnode vars set temperature 0.7")
    assert "0.7" in servers["host-c"]("meshnode vars get temperature --consistency linearizable")


def finish_the_tour(shell: Shell) -> None:
    """Follow the steps after `take_the_tour`: replay, the dashboard and `Optimize`."""
    first, again, page = SUBMIT.splitlines()
    assert "team: accounts" in shell(again)
    replay = json.loads(shell("meshnode runs wait last --json 2>/dev/null"))["replay"]
    assert replay["replayed"] > replay["requested"] == 0
    address = shell(page).strip()
    assert "<title>" in shell(f"python -Ic 'import urllib.request as web; print(web.urlopen(\"{address}\").read())'")
    (shell.folder / "tune.py").write_text("\n".join([*SCRIPT.splitlines()[:-4], OPTIMIZE]))
    for line in (first, EXEC):
        report = shell(line)
        assert "held-out score" in report
        assert "not established" not in report


def test_the_whole_readme_on_the_local_cluster(network: Site, installed: Path) -> None:
    shell = shell_on(network, "a", installed)
    output = shell(CLUSTER_UP) + take_the_tour(shell, None)
    assert "started 3 nodes; 3 are running." in output
    assert set(SELECTED.splitlines()) - set(map(str.rstrip, output.splitlines())) == {"…"}, output
    assert "warning" not in output
    shown = shell("meshnode runs show " + re.findall(r"^run +(\S+)", output, re.MULTILINE)[0])
    assert re.search(r"^validators +node-\d, node-\d, node-\d$", shown, re.MULTILINE), shown
    script = "import meshnode\nwith meshnode.connect() as mesh: print(mesh.variables.get('temperature'))"
    assert shell(f'python -c "{script}"') == "0.2\n"
    finish_the_tour(shell)
    assert "stopped node-1, node-2, node-3" in shell("meshnode cluster down")
    shell("meshnode cluster down --delete")
    assert list(shell.folder.parent.rglob("cluster.key")) == []


def test_three_invited_servers_survive_the_loss_of_one(network: Site, servers: dict[str, Shell]) -> None:
    follow(BY_INVITATION.splitlines(), servers)
    take_the_tour(servers["host-c"], servers["host-a"])
    assert_the_mesh_survives_its_founder(network, servers)


def test_three_servers_with_a_seed_survive_the_loss_of_one(network: Site, servers: dict[str, Shell]) -> None:
    keygen, *starts = BY_SEED.replace("host-a:", "10.77.0.1:").splitlines()[1:]  # the lab has no DNS
    follow([keygen], servers)
    for host in ("host-b", "host-c"):
        shutil.copy(servers["host-a"].folder / "mesh.key", servers[host].folder)
    follow(starts, servers)
    take_the_tour(servers["host-c"], servers["host-a"])
    assert_the_mesh_survives_its_founder(network, servers)


def test_one_machine_without_an_api_key(network: Site, installed: Path) -> None:
    shell = shell_on(network, "a", installed)
    shell("meshnode up --accept-apps")
    take_the_tour(shell, shell, validators=1)
    finish_the_tour(shell)
    assert "http://127.0.0.1:7705/" in shell("meshnode dashboard")
    shell("meshnode vars set temperature 0.9")  # `up` has restarted the node since the watch began
    wait_until(lambda: " 0.9" in (shell.folder.parent / "watched").read_text(), "the watch")
    assert "has stopped" in shell("meshnode down")


def test_a_server_a_box_behind_nat_and_a_laptop_in_six_commands(network: Site, installed: Path) -> None:
    network.sh("a", "iptables -A INPUT -i eth0 -p tcp --dport 7700 -j ACCEPT; iptables -A INPUT -i eth0 -j DROP")
    network.add_nat("box", "10.77.0.2")
    network.add_nat("laptop", "10.77.0.3")
    server, box, laptop = (shell_on(network, host, installed) for host in ("a", "box", "laptop"))
    shells = {"server": server, "gpu-box": box, "laptop": laptop}
    server(MODEL.rpartition("meshnode up")[0])
    box("meshnode lm serve --port 8000 --model local-llama &")  # in place of vLLM
    server.wait_for_model_server()
    box.wait_for_model_server()
    save_project(laptop)

    lines = [*THREE_HOSTS.splitlines(), f"laptop$ {SUBMIT.splitlines()[0]}"]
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
    laptop("meshnode eval triage support.csv --metric exact --app triage:app --detach")
    result = json.loads(laptop("meshnode runs wait last --json 2>/dev/null"))
    assert (result["examples"], result["failed"]) == (90, 0)
