"""Hosts with one home directory leave each other's nodes alone. Each other host is a PID and UTS namespace."""

import os
import subprocess
import sys

import pytest

from tests.support.ports import free_base
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.timeout(600), pytest.mark.skipif(os.geteuid() != 0, reason="namespaces need root")]


def on_host(name, machine, script):
    """Run a shell script on another host, whose processes end with it. Returns its output."""
    script = f'hostname {name}; meshnode() {{ "$0" -m meshnode "$@"; }}; {script}'
    command = [
        "unshare",
        "--uts",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
        "sh",
        "-c",
        script,
        sys.executable,
    ]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": 300}
    return subprocess.run(command, env=machine.environment, cwd=machine.home, **options).stdout


def test_another_host_names_the_nodes_host_and_changes_nothing(machines):
    server, *_ = machines
    pid = server.json(f"up {server.flags}")["pid"]
    commands = ("status", "members", "down", "down --leave --force", "up", "up --foreground", "up --tag a=b", "restart")
    lines = on_host("other", server, "; ".join(f"meshnode {one} && echo succeeded" for one in commands)).splitlines()
    assert len(lines) == len(commands)
    assert all(f"is running on {os.uname().nodename} (process {pid})" in line for line in lines), lines
    assert f"(process {pid})" in on_host("other", server, "COLUMNS=1000 meshnode doctor")
    assert server.json("up")["pid"] == pid


def test_the_folder_of_a_killed_container_works_under_another_host_name(machines):
    server, *_ = machines
    assert "founded a mesh" in on_host("first", server, f"meshnode up {server.flags}")
    output = on_host("second", server, "meshnode up; hostname third; meshnode down")
    assert "server is up" in output
    assert "the node has stopped" in output


def test_hosts_have_their_own_local_clusters_and_registry_entries(machines):
    server, *_ = machines
    server(f"cluster up -n 1 --workers 0 --port {free_base()}")
    script = "meshnode status; meshnode cluster down; meshnode cluster up -n 1 --workers 0 --port 0 && echo started"
    output = on_host("other", server, f"{script}; meshnode cluster down")
    assert f"also started on {os.uname().nodename}" in output
    assert "started\n" in output
    assert server.alive() == ["node-1"]
    assert "node-1" in server("cluster down")
    wait_until(lambda: not list((server.home / ".local/state/meshnode/run/nodes").iterdir()), "the entries to go")
