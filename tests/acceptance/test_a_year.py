"""A year on a site with three servers and two laptops: upgrades, reboots, a replaced server, a move and a restore.

The team works after every event, and each round of work must build on all earlier ones.
"""

from __future__ import annotations

import json
import shlex
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from consensus.machines.formats import BASELINE
from tests.acceptance.site_app import MODEL_PORT
from tests.compatibility.releases import PREVIOUS, code_of
from tests.e2e.conftest import PATIENCE_S, ROOT
from tests.netns.site import Site, open_site
from tests.support import node_tokens
from tests.support.waiting import have_voters, wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(900)]

LAPTOPS = ("laptop1", "laptop2")
ADDRESSES = {"a": "10.77.0.1", "b": "10.77.0.2", "c": "10.77.0.3", "d": "10.77.0.4"}
ADDRESSES |= {"laptop1": "10.77.0.11", "laptop2": "10.77.0.12"}
MODEL_HOST = "a"
MODELS = f'[models.m]\nbase = "http://127.0.0.1:{MODEL_PORT}/v1"\nprice_input = 1000\nprice_output = 1000\n'
QUESTION = {"model": "m", "max_tokens": 10, "messages": [{"role": "user", "content": "Anyone there?"}]}
OLD_HOURS = range(100 * 24, 365 * 24, 7)  # the ages of last year's spend records
# `ip netns exec` gives each process its own /sys.
WITH_BATTERY = """mount -t tmpfs none /sys/class; mkdir -p /sys/class/power_supply/BAT0
echo Battery > /sys/class/power_supply/BAT0/type; exec "$@" """


class Office:
    """The site's hosts, what an operator does with them, and the team's daily work."""

    def __init__(self, site: Site) -> None:
        self.site, self.lab = site, site.lab
        self.servers, self.awake = ["a", "b", "c"], list(LAPTOPS)
        self.round = 0
        self.key = ""  # Alice's, once she has one

    # Hosts.

    def start(self, host: str, release: str | None = None) -> None:
        """Start a host's node, always with the same flags. Its seed is the first address of "a"."""
        flags = [] if host == "a" else ["--seed", f"{ADDRESSES['a']}:7700"]
        if host == MODEL_HOST:
            flags += ["--models", str(self.lab.folder / "models.toml")]
            flags += [] if release else ["--app", "tests.acceptance.site_app:app", "--workers", "1"]
        if release is None and host not in LAPTOPS:
            self.site.start(host, *flags)
            return
        ready = self.lab.folder / f"{host}.ready"
        ready.unlink(missing_ok=True)
        command = [sys.executable, "-m", "meshnode", "start", "--bind", "0.0.0.0", "--name", host, *flags]
        command += ["--data-dir", str(self.data(host)), "--ready-file", str(ready)]
        if host in LAPTOPS:
            command = ["sh", "-ec", WITH_BATTERY, "sh", *command]
        code = code_of(release) if release else ROOT
        node_tokens.remember(self.lab.variables(host))
        with (self.lab.folder / f"{host}.log").open("ab") as log:
            self.lab.processes[host] = subprocess.Popen(
                ["ip", "netns", "exec", self.lab.namespace(host), *command],
                env=self.lab.variables(host) | {"PYTHONPATH": str(code)},
                cwd=code,
                stdout=log,
                stderr=log,
            )

    def start_and_wait(self, *hosts: str, release: str | None = None) -> None:
        for host in hosts:
            self.start(host, release)
        for host in hosts:
            self.lab.wait_started(host)

    def stop(self, host: str) -> None:
        self.lab.processes[host].terminate()
        assert self.lab.processes[host].wait(PATIENCE_S) == 0, self.log(host)

    def install(self, release: str | None) -> None:
        """Restart the servers one by one with a release, or with today's code."""
        for host in self.servers:
            self.stop(host)
            self.start_and_wait(host, release=release)
            self.wait_for_all_servers()

    def close_lid(self, laptop: str) -> None:
        self.site.sh("switch", f"ip link set to-{laptop} nomaster")
        self.lab.processes[laptop].send_signal(signal.SIGSTOP)
        self.awake.remove(laptop)

    def open_lid(self, laptop: str) -> None:
        self.site.sh("switch", f"ip link set to-{laptop} master bridge")
        self.lab.processes[laptop].send_signal(signal.SIGCONT)
        self.awake.append(laptop)

    def data(self, host: str) -> Path:
        return self.lab.folder / f"{host}.data"

    def log(self, host: str) -> str:
        return (self.lab.folder / f"{host}.log").read_text()

    # Status.

    def run(self, host: str, *command: str) -> Any:
        """Run a command that must succeed at the first attempt, and return its JSON."""
        done = self.lab.meshnode(host, *command, "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def formats(self) -> set[int]:
        return {self.lab.ask(host, "/status")["format"] for host in self.servers}

    def voters(self, host: str) -> set[str]:
        names = {one["node_id"]: one["name"] for one in self.lab.ask(host, "/members")}
        return {names.get(one, one) for one in self.lab.ask(host, "/status")["voters"]}

    def wait_for_all_servers(self) -> None:
        """Wait until one more server may stop."""

        def together() -> bool:  # a reinstalled host is listed twice
            hosts = {*self.servers, *self.awake}
            lists = (self.lab.ask(host, "/members") for host in hosts)
            return all({one["name"] for one in members if one["state"] == "alive"} >= hosts for members in lists)

        def all_vote() -> bool:
            statuses = [self.lab.ask(host, "/status") for host in self.servers]
            count = len(statuses[0]["voters"])
            is_stable = have_voters(statuses, count) and not any(one.get("voters_down") for one in statuses)
            return is_stable and self.voters(self.servers[0]) >= set(self.servers)

        wait_until(together, "the running nodes to see each other")
        wait_until(all_vote, "all servers to vote")

    def wait_until_healthy(self) -> None:
        """Wait until exactly the servers vote, and no running node has anything to report."""

        def problems() -> list[Any]:
            found = [(host, self.lab.ask(host, "/health")["components"]) for host in (*self.servers, *self.awake)]
            parts = [(host, name, part) for host, components in found for name, part in components.items()]
            return [one for one in parts if one[2]["status"] not in ("ok", "off")]

        self.wait_for_all_servers()
        wait_until(lambda: all(self.voters(host) == set(self.servers) for host in self.servers), "only servers to vote")
        try:
            wait_until(lambda: not problems(), "all nodes to be healthy")
        except AssertionError:
            pytest.fail(f"unhealthy: {problems()}")

    def calls(self, host: str, user: str) -> int:
        return sum(row["calls"] for row in self.lab.ask(host, f"/models/spent?by=user&only={user}"))

    # The team.

    def read(self, host: str) -> int:
        return int(self.site.succeed(host, "vars", "get", "round", "--consistency", "linearizable"))

    def write(self, host: str) -> None:
        assert self.read(host) == self.round
        self.round += 1
        self.site.succeed(host, "vars", "set", "round", str(self.round))

    def work(self) -> None:
        """Write on a laptop, read everywhere, and have Alice call the model under her budget."""
        self.write(self.awake[0])
        for host in (*self.servers, *self.awake):
            assert self.read(host) == self.round, host
            assert [one["budget_usd"] for one in self.lab.ask(host, "/models/limits")["limits"]] == [50], host
        if self.key:
            before = self.calls(self.servers[-1], "alice")
            request = f"curl -s -H 'authorization: Bearer {self.key}' --json {shlex.quote(json.dumps(QUESTION))}"
            response = self.site.sh(self.awake[0], f"{request} http://127.0.0.1:7705/v1/chat/completions")
            assert '"yes"' in response
            assert self.calls(self.servers[-1], "alice") == before + 1


@pytest.fixture
def office(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Office]:
    with open_site(tmp_path, "lan") as site:
        site.require("curl")
        shared = site.lab.variables

        def with_own_run_store(host: str) -> dict[str, str]:
            variables = shared(host) | {"XDG_STATE_HOME": str(tmp_path / f"{host}.state")}
            del variables["MESHNODE_RUNS"]  # a sleeping laptop could hold the lock of a shared store
            return variables

        monkeypatch.setattr(site.lab, "variables", with_own_run_store)
        for host in sorted(ADDRESSES.keys() - {"a"}):
            site.add_host(host, ADDRESSES[host])
        site.spawn(MODEL_HOST, sys.executable, "-m", "tests.acceptance.site_app")
        (tmp_path / "models.toml").write_text(MODELS)
        (tmp_path / "dev.jsonl").write_text('{"question": "q", "answer": "yes"}\n' * 3)
        yield Office(site)


def found_the_mesh(office: Office) -> None:
    office.start_and_wait("a", release=PREVIOUS)
    office.start_and_wait("b", "c", release=PREVIOUS)
    office.start_and_wait(*LAPTOPS)
    office.wait_for_all_servers()
    office.run("laptop1", "vars", "register", "round", "int", "0")
    office.run("laptop1", "models", "limit", "--user", "alice", "--budget", "50/month")
    office.work()


def upgrade_and_roll_back(office: Office) -> None:
    assert office.formats() == {3}
    office.install(None)
    office.wait_until_healthy()
    office.work()
    wait_until(lambda: office.formats() == {BASELINE} and "state format raised" in office.log("b"), "the new format")
    office.install(PREVIOUS)
    office.work()


def upgrade_for_good(office: Office) -> None:
    office.run("laptop1", "ask", "m", "Anyone there?")  # the previous release creates its spend database
    with closing(sqlite3.connect(office.data(MODEL_HOST) / "spending.db")) as database, database:
        hours = [(int(time.time() // 3600) - age,) for age in OLD_HOURS]
        database.executemany("INSERT INTO spent VALUES (?, 'm', '', '', '', 'bob', 1, 9, 2, 11000000, 0)", hours)
    office.install(None)
    office.wait_until_healthy()
    office.key = office.run("laptop1", "models", "key", "add", "alice")["key"]
    examples = str(office.lab.folder / "dev.jsonl")
    office.run("laptop2", "eval", "qa", examples, "--metric", "exact", "--detach", "--name", "spring")
    assert office.run("laptop2", "runs", "wait", "spring")["score"] == 100
    office.run("a", "promote", "qa", "spring")
    office.work()


def sleep_without_an_alert(office: Office) -> None:
    office.close_lid("laptop2")
    wait_until(lambda: {office.lab.states(host)["laptop2"] for host in office.servers} == {"dead"}, "its absence")
    office.work()
    office.wait_until_healthy()
    for host in office.servers:
        token = office.lab.meshnode(host, "dashboard", "--token").stdout.split()[-1]
        metrics = office.site.sh(
            host, f"curl -s -H 'authorization: Bearer {token}' http://127.0.0.1:7705/metrics"
        ).splitlines()
        assert {'meshnode_servers{state="dead"} 0.0', "meshnode_raft_voters_down 0.0"} <= set(metrics)


def reboot_with_a_crash(office: Office) -> None:
    for host in office.servers:
        office.stop(host)
        office.write("laptop1")
        if host == "b":  # "c" crashes meanwhile, and "b" is back first
            office.site.kill("c")
            office.start_and_wait("b")
            office.write("laptop1")
            wait_until(lambda: office.lab.ask("b", "/status")["voters_down"] == ["c"], "the crash to be reported")
            office.start_and_wait("c")
        else:
            office.start_and_wait(host)
        office.wait_until_healthy()
    office.open_lid("laptop2")
    office.wait_until_healthy()
    office.work()


def replace_a_server(office: Office) -> None:
    office.start_and_wait("d")
    office.site.wait_together(*office.servers, "d")
    office.run("c", "leave")
    assert office.lab.processes["c"].wait(PATIENCE_S) == 0
    office.servers = ["a", "b", "d"]
    office.wait_until_healthy()
    assert office.lab.ask("d", "/status")["failure_tolerance"] == 1
    office.work()


def move_the_seed(office: Office) -> None:
    office.stop("a")
    office.site.sh("a", "ip address flush dev eth0; ip address add 10.77.0.101/24 dev eth0")
    office.start_and_wait("a")
    office.wait_until_healthy()
    assert office.lab.members("laptop1")["a"]["address"] == "10.77.0.101:7700"
    office.work()


def restore_after_losing_all_servers(office: Office) -> None:
    backup = str(office.lab.folder / "mesh.backup")
    office.run("b", "backup", backup)
    saved_round, saved_calls = office.round, office.calls("b", "alice")
    office.write("laptop1")  # the laptops have this write, but the backup does not
    assert office.read("laptop2") == office.round
    office.close_lid("laptop2")
    for host in office.servers:
        office.site.kill(host)
        shutil.rmtree(office.data(host))
        shutil.rmtree(office.lab.folder / f"{host}.state", ignore_errors=True)
    office.site.sh("a", f"ip address flush dev eth0; ip address add {ADDRESSES['a']}/24 dev eth0")
    office.run("a", "restore", backup, "--data-dir", str(office.data("a")))
    office.start_and_wait("a")
    office.start_and_wait("b", "d")
    office.open_lid("laptop2")
    office.round = saved_round
    office.wait_until_healthy()
    office.work()
    assert office.calls("d", "alice") == saved_calls + 1


def test_a_year(office: Office) -> None:
    found_the_mesh(office)
    upgrade_and_roll_back(office)
    upgrade_for_good(office)
    sleep_without_an_alert(office)
    reboot_with_a_crash(office)
    replace_a_server(office)
    move_the_seed(office)
    restore_after_losing_all_servers(office)

    assert office.calls("laptop2", "bob") == len(OLD_HOURS)
    assert office.run("laptop2", "runs", "wait", "spring")["score"] == 100
    assert office.run("d", "promote", "qa", "--history")["version"] == 1
