"""The life of a mesh that is run with `up`, `invite`, `join` and `down`. Each machine is a home directory."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from meshnode.cli.setup.commands import down, up
from tests.acceptance.user_machines import Machine, kill_nodes
from tests.compatibility.releases import PREVIOUS, code_of
from tests.e2e.conftest import PATIENCE_S, processes_with
from tests.meshnode.cli.setup.conftest import home as home
from tests.support.commands import COMMANDS, ROOT
from tests.support.ports import free_base
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(900)


def test_machines_join_restart_rotate_the_key_and_leave(machines: list[Machine]) -> None:
    server, box, laptop = machines
    assert "on: every member" in server(f"up --accept-apps --gossip-profile local {server.flags}")
    shutil.rmtree(server.home / "run")  # as when its user logs out
    assert "server is already running" in server("up")

    token = server.json("invite")["token"]
    assert "mistyped" in box(f"join {token[:-3]}", code=2)
    assert "The mesh key is saved" in box(f"join {token} {box.flags} --app missing:app", code=1)
    assert "on: every member" in box("up --unset app --accept-apps --outbound-only --tag nat=yes")
    assert "already used" in laptop(f"join {token}", code=1)

    assert "founded a mesh" in laptop(f"up {laptop.flags}")
    token = box.json("invite")["token"]
    assert "down --leave" in laptop(f"join {token} --client", code=1)
    assert (Path(laptop.json("down --leave")["archive"]) / "mesh.key").exists()
    joined = laptop(f"join {token} --client {laptop.flags}")
    assert "off: no jobs run here" in joined
    assert "0 failures: while the only voter, server, is down" in " ".join(joined.split())
    wait_until(lambda: server.alive() == laptop.alive() == ["box", "laptop", "server"], "all three to meet")

    revoked = server.json("invite")["id"]
    laptop(f"invite --revoke {revoked}")
    assert [one["status"] for one in laptop.json("invite --list")] == ["used", "used", "revoked"]
    assert 'action="invitation.use"' in server("logs")

    (project := laptop.home / "project").mkdir()
    (project / "count.py").write_text("import meshnode\nwith meshnode.connect() as mesh: print(len(mesh.members()))")
    assert "4\n" in laptop("submit --tag nat=yes --folder project --out results count.py")

    laptop.environment["MY_SECRET"] = "made-up-secret"
    laptop("submit --folder project --name waiting --secret MY_SECRET -- sleep 600")
    assert "has secrets under the current key" in laptop("keys rotate", code=1)
    laptop("runs cancel waiting")
    assert "no majority" in laptop("keys rotate --exclude server --exclude box", code=1)

    box("down")
    assert "box" not in box.alive(), "commands reach the saved mesh without a node"
    rotation = laptop.json("keys rotate")
    assert (rotation["rotated"], rotation["left_out"]) == (["laptop", "server"], ["box"])
    box(f"join {laptop.json('invite')['token']}")

    assert server.json("up --unset accept-apps")["accepts_apps"] is False
    wait_until(lambda: server.alive() == laptop.alive() == ["box", "laptop", "server"], "all three to meet again")
    for machine in reversed(machines):
        assert machine.json("down")["stopped"]
        wait_until(lambda home=machine.home: not processes_with("HOME", str(home)), "its processes to end")


def test_the_only_voter_says_how_to_return_until_it_is_the_last_node(machines: list[Machine]) -> None:
    server, box, _ = machines
    server(f"up {server.flags}")
    box(f"join {server.json('invite')['token']} --voter never {box.flags}")
    box("vars register x int 1")
    output = server("down --leave")
    assert "server keeps its vote" in output
    assert "you can delete" not in output
    move, start = output.rpartition("run: ")[2].split(" && meshnode ")
    subprocess.run(["sh", "-c", move], check=True)
    server(start)
    box("vars set x 2")
    assert "you can delete" in box("down --leave")
    wait_until(lambda: server.alive() == ["server"], "the box to leave")
    output = server("down --leave")
    assert "server was the only voter and the last node" in output
    assert "you can delete" in output


def test_data_is_needed_while_another_server_is_only_stopped(machines: list[Machine]) -> None:
    server, box, laptop = machines

    def leave_and_return() -> None:
        output = server("down --leave")
        assert "you can delete" not in output
        assert "raft remove" not in output, "it cannot work without the only voter"
        move, start = output.rpartition("run: ")[2].split(" && meshnode ")
        subprocess.run(["sh", "-c", move], check=True)
        server(start)

    server(f"up {server.flags}")
    box(f"join {server.json('invite')['token']} {box.flags}")
    key, seed = server.home / ".local/state/meshnode/mesh/mesh.key", f"127.0.0.1:{server.flags.split()[-1]}"
    assert laptop.json(f"up --client --mesh-key {key} --seed {seed} {laptop.flags}")["role"] == "client"
    laptop("down")
    assert "you can delete" in laptop("down --leave")
    server("down")
    leave_and_return()
    wait_until(lambda: server.alive() == box.alive() == ["box", "server"], "both to meet again")
    box("down")
    leave_and_return()
    leave_and_return()  # after its restart, the server no longer lists the box
    box("up")
    box("vars register x int 1")
    box("down")
    assert "waiting for box to lose its vote, and for its runs" in server("raft remove box")
    assert "you can delete" in server("down --leave")
    move = box("down --leave").rpartition("run: ")[2].partition(" && meshnode ")[0]
    box(f"up {box.flags}")
    other_key = (key := box.home / key.relative_to(server.home)).read_bytes()
    assert subprocess.run(["sh", "-c", move]).returncode
    assert key.read_bytes() == other_key


ASK = """
import json, os, urllib.request as web
body = json.dumps({"model": "tiny", "messages": [{"role": "user", "content": "hello"}]}).encode()
headers = {"content-type": "application/json", "authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
request = web.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, headers)
open("response.json", "wb").write(web.urlopen(request).read())
"""


def test_up_applies_a_vendors_budget_and_warns_of_a_mistyped_one(machines: list[Machine]) -> None:
    server = machines[0]
    server.environment |= {"OPENAI_API_KEY": "made-up-key", "OPENAI_BASE_URL": f"http://127.0.0.1:{free_base()}/v1"}
    (server.home / "models.toml").write_text("[models.gpt-4o]\nbudget_usd = 1e-6\n[models.gtp-5]\nbudget_usd = 1\n")
    output = server(f"up --provider openai --models models.toml {server.flags}")
    assert re.findall(r"warning: (\S+) has no effect", output) == ["[models.gtp-5]"]
    assert "budget" in server("ask gpt-4o Hi", code=1)


def test_a_user_gets_through_an_upgrade_a_wrong_key_and_a_reboot(machines: list[Machine]) -> None:
    """Each step runs the command that the previous one has printed, in a shell without the node's variables."""
    server, vendor, _ = machines
    (vendor.home / "key").write_text("made-up-right-key")
    (server.home / "project").mkdir()
    (server.home / "project/ask.py").write_text(ASK)
    command = [sys.executable, "-m", "meshnode"]
    serve = [*command, "lm", "serve", "--key-file", "key", "--ready-file", "ready"]
    with subprocess.Popen(serve, env=vendor.environment, cwd=vendor.home) as model:
        try:
            wait_until((vendor.home / "ready").exists, "the model server")
            base = {"OPENAI_BASE_URL": json.loads((vendor.home / "ready").read_text())["base"]}
            earlier = {"PYTHONPATH": str(code_of(PREVIOUS)), "MESHNODE_RUNS": f"sqlite:///{server.home}/my.db"}
            subprocess.run(
                [*command, "up", "--accept-apps", "--provider", "openai", *server.flags.split()],
                env=server.environment | base | earlier | {"OPENAI_API_KEY": "made-up-wrong-key"},
                cwd=server.home,
                check=True,
            )
            server.environment.pop("MESHNODE_RUNS", None)
            assert "run `meshnode restart`" in server("members")
            server("restart")
            assert "warning" not in server("members")

            server("submit --folder project ask.py")
            wait_until(lambda: "export the right OPENAI_API_KEY" in server.json("runs status last")["reason"], "advice")
            shell, server.environment = server.environment, server.environment | base
            server.environment["OPENAI_API_KEY"] = "made-up-right-key"
            assert "changed: OPENAI_API_KEY\n" in server("up")
            server.environment = shell
            server("runs wait last --out project/results")

            kill_nodes(server.home)
            wait_until(lambda: not processes_with("HOME", str(server.home)), "the node to end")
            assert "attempt 2" in server("logs last")
            assert "start it: meshnode up" in server("members", code=1)
            server("up")
            assert "not sent: results/response.json" in server("submit --folder project --out project/results ask.py")
            assert (server.home / "my.db").exists()
        finally:
            model.terminate()


SYSTEMCTL = f"""#!{sys.executable}
import configparser, shlex, subprocess, sys, os

if "enable" in sys.argv:
    unit = configparser.ConfigParser()
    unit.read(os.path.expanduser("~/.config/systemd/user/" + sys.argv[-1]))
    settings = unit["Service"]
    command = ["/bin/sh", "-ac", '. "$0"; exec "$@"', settings["EnvironmentFile"], *shlex.split(settings["ExecStart"])]
    with open(settings["StandardOutput"].removeprefix("append:"), "ab") as log:
        subprocess.Popen(command, env={{}}, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
"""


def test_a_node_runs_from_nothing_but_its_unit(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "bin/systemctl").write_text(SYSTEMCTL)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("OPENAI_API_KEY", "made-up-1234")
    monkeypatch.setenv("OPENAI_BASE_URL", f"http://127.0.0.1:{free_base()}/v1")
    try:
        up.main(["--service", "--json", "--provider=openai", "--port=0", "--bind=127.0.0.1"], standalone_mode=False)
        started = json.loads(capsys.readouterr().out)
        assert (started["models"], Path(started["service"]).exists()) == (["openai/*"], True)
        down.main([], standalone_mode=False)
        assert not Path(started["service"]).exists()
        for name in ("OPENAI_API_KEY", "OPENAI_BASE_URL"):
            monkeypatch.delenv(name)
        up.main(["--json"], standalone_mode=False)
        again = json.loads(capsys.readouterr().out)
        assert (again["models"], again["service"]) == (started["models"], started["service"])
        up.main(["--json"], standalone_mode=False)
        assert json.loads(capsys.readouterr().out)["pid"] == again["pid"], "the service has the setup of this shell"
        down.main([], standalone_mode=False)
        wait_until(lambda: not processes_with("HOME", str(home)), "the node to end")
    finally:
        kill_nodes(home)


def test_a_change_that_does_not_start_leaves_the_node_running_as_before(machines: list[Machine]) -> None:
    server, *_ = machines
    server(f"up {server.flags}")
    environment = server.environment | {"MESHNODE_APP": "missing:app"}
    done = COMMANDS.run("up", env=environment, cwd=server.home, timeout_s=2 * PATIENCE_S)
    assert (done.returncode, "the node runs as before" in done.stderr) == (1, True), done.stderr
    assert "is already running" in server("up")
