"""`backup` and `restore` with pipes, stopped servers, and jobs that end after the backup."""

import os
import pty
import subprocess
import sys
from contextlib import closing

import pytest

from meshnode.storage import open_runs
from tests.acceptance.conftest import machines as machines
from tests.e2e.conftest import PATIENCE_S
from tests.meshnode.backup.backups import fill
from tests.support.commands import COMMANDS
from tests.support.waiting import wait_until

JOB = """
import os, sys, time
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
open("best.json", "w").write(str(time.time()))
sys.exit(int(sys.argv[2]))
"""

PARENT = """
import os, sys, time, meshnode
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
with meshnode.connect() as mesh:
    sys.exit(mesh.jobs.submit(["job.py", sys.argv[2], "0"], name="child").wait().exit_code)
"""


def back_up(machine, out, *arguments):
    """Run `backup -` with this stdout, and return its exit code and its lines on stderr."""
    with (machine.home / "stderr").open("wb") as err:
        command = COMMANDS.start("backup", *arguments, out=out, err=err, env=machine.environment, cwd=machine.home)
        code = command.wait(PATIENCE_S)
    lines = (machine.home / "stderr").read_text().splitlines()
    return code, [line for line in lines if not line.startswith("warning: ")]


def restore_from_pipe(machine, data):
    command = [sys.executable, "-m", "meshnode", "restore", "-"]
    return subprocess.run(command, input=data, env=machine.environment, capture_output=True, timeout=PATIENCE_S)


def test_a_backup_goes_through_pipes(machines):
    server, *_ = machines
    server(f"up {server.flags}")
    server("vars register x int 7")
    reader, writer = os.pipe()
    with open(reader, "rb") as pipe:
        with open(writer, "wb") as out:
            assert back_up(server, out, "-")[0] == 0
        data = pipe.read()
    assert not (server.home / "-").exists()

    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as out:
        code, (line,) = back_up(server, out, "-")
    assert (code, "the backup is incomplete" in line) == (1, True)
    controller, terminal = pty.openpty()
    with open(controller, "rb"), open(terminal, "wb") as out:
        code, (line,) = back_up(server, out, "-")
    assert (code, "is a terminal" in line) == (2, True)
    for name in ("-", "/dev/stdout"):
        assert "omit --json" in server(f"backup {name} --json", code=2)
    server("backup ./-")
    assert "is intact" in server("restore ./- --dry-run")

    server("vars set x 8")
    server("down")
    assert b"nothing was changed" in restore_from_pipe(server, data[:-1]).stderr
    assert b"it is empty" in restore_from_pipe(server, b"").stderr
    assert restore_from_pipe(server, data).returncode == 0
    server("up")
    assert server("vars get x").split()[0] == "7"


def test_an_incomplete_backup_fails_and_replaces_no_file(machines):
    server, box, _ = machines
    server(f"up {server.flags}")
    box(f"join {server.json('invite')['token']} {box.flags}")
    server("backup nightly")
    complete = (server.home / "nightly").read_bytes()
    box("down")  # only the box knows whether it has runs
    for arguments in ("nightly", "nightly --json"):
        assert "nightly was not replaced" in server(f"backup {arguments}", code=1)
    assert (server.home / "nightly").read_bytes() == complete
    assert "new has everything else" in server("backup new", code=1)
    assert "they are down: box" in server("restore new --dry-run")
    with (server.home / "piped").open("wb") as out:
        assert back_up(server, out, "-")[0] == 1


@pytest.mark.slow
def test_a_run_stays_in_the_file_until_its_own_host_has_deleted_it(machines):
    server, box, stranger = machines
    for machine in (server, box):  # the store that tests share may have runs without a mesh, which a backup includes
        machine.environment["MESHNODE_RUNS"] = f"sqlite:///{machine.home}/runs.db"
    server(f"up {server.flags}")
    box(f"join {server.json('invite')['token']} --voter never {box.flags}")
    with closing(open_runs(box.environment["MESHNODE_RUNS"])) as store:
        fill(store, "attached", server.json("status")["mesh_id"], rows=3)
    assert server.json("backup nightly")["runs"] == 1
    box("down")
    for _ in range(2):
        assert "1 run from the previous backup stayed" in server("backup nightly")
    stranger(f"restore {server.home}/nightly --data-dir data --runs sqlite:///restored.db")
    with closing(open_runs(f"sqlite:///{stranger.home}/restored.db")) as store:
        assert (store.load_run("attached").state, len(store.load_scores("attached"))) == ("done", 3)

    stranger(f"up {stranger.flags}")
    assert "backup of another mesh" in stranger(f"backup {server.home}/nightly", code=2)
    assert server.json("restore nightly --dry-run")["runs"] == 1

    box("up")
    box("runs prune --older-than 0")
    wait_until(lambda: server.json("backup nightly")["runs"] == 0, "a backup that reaches the box")


@pytest.mark.slow
def test_a_stopped_server_is_missed_until_it_is_removed(machines):
    server, box, _ = machines
    server.environment["MESHNODE_RUNS"] = f"file://{server.home}/runs"  # so only the box has a copy of the job
    box.environment["MESHNODE_RUNS"] = f"sqlite:///{box.home}/runs.db"
    server(f"up {server.flags}")
    box(f"join {server.json('invite')['token']} --accept-apps {box.flags}")
    (box.home / "project").mkdir()
    (box.home / "project/job.py").write_text("")
    box("submit --folder project --name job job.py")
    box("runs wait job")
    server("backup nightly")
    box("down")
    server("restart")
    assert "they are down: box" in server("backup new", code=1)
    assert "is intact" in server("restore new --dry-run")
    assert "was not replaced" in server("backup nightly", code=1)
    with (server.home / "piped").open("wb") as out:
        code, (line,) = back_up(server, out, "-")
    assert (code, "the backup is incomplete" in line) == (1, True)
    server("raft remove box", code=1)  # it has the only copy

    server("runs delete job")
    server("raft remove box")
    assert server.json("backup nightly")["warnings"] == []


@pytest.mark.slow
def test_jobs_that_have_ended_since_keep_their_files_after_a_key_rotation(machines):
    server, *_ = machines
    server(f"up --accept-apps --job-slots 3 {server.flags}")
    (server.home / "project").mkdir()
    (server.home / "project/.env").write_text("BATCH=3\n")
    (server.home / "project/job.py").write_text(JOB)
    for name, gate, code in (("done", "gate", 0), ("failed", "gate", 1), ("cancelled", "never", 0)):
        server(f"submit --folder project --name {name} --budget-usd 1 job.py {server.home / gate} {code}")
    server("backup nightly")
    (server.home / "gate").touch()
    server("runs cancel cancelled")
    for name in ("done", "failed"):
        wait_until(lambda name=name: server.json(f"runs status {name}")["status"] == name, "the job to end")

    def saved(folder):
        for name in ("done", "failed"):
            arguments = ("runs", "wait", name, "--out", f"{folder}/{name}")
            COMMANDS.run(*arguments, env=server.environment, cwd=server.home, timeout_s=PATIENCE_S)
        return [(server.home / folder / name / "best.json").read_text() for name in ("done", "failed")]

    before = saved("before")
    server("keys rotate")
    server("down")
    output = server("restore nightly")
    assert "keep their results (cancelled: 1, done: 1, failed: 1)" in output
    assert "were in progress" not in output
    server("up")
    assert saved("after") == before
    assert all(server.json(f"runs status {name}")["status"] == name for name in ("done", "failed", "cancelled"))
    assert server.json("models limit")["limits"] == []


@pytest.mark.slow
def test_a_job_is_paused_and_resumed_with_the_child_that_it_has_submitted_since(machines):
    server, *_ = machines
    server(f"up --accept-apps --job-slots 2 {server.flags}")
    (server.home / "project").mkdir()
    (server.home / "project/job.py").write_text(JOB)
    (server.home / "project/parent.py").write_text(PARENT)
    server(f"submit --folder project --name parent --budget-usd 1 parent.py {server.home}/start {server.home}/gate")
    server("backup nightly")
    (server.home / "start").touch()
    wait_until(lambda: "child" in server("runs status"), "the child")
    server("down")
    assert "are paused: 2" in server("restore nightly")
    server("up")
    assert [server.json(f"runs status {name}")["status"] for name in ("parent", "child")] == ["paused", "paused"]
    (server.home / "gate").touch()
    server("runs resume parent")
    server("runs wait parent")


@pytest.mark.slow
def test_a_restore_revives_no_kind_of_credential(machines):
    server, box, _ = machines
    server(f"up {server.flags}")
    server("models key add leaked")
    invitation = server.json("invite")["token"]
    server("backup nightly")
    server("models key revoke leaked")
    server("models key shared rotate")
    server("keys rotate")  # which also revokes the invitation
    keys = {file: file.read_bytes() for file in server.home.rglob("*.key")}
    assert {"mesh.key", "model.key"} <= {file.name for file in keys}

    server("down")
    restored = server.json("restore nightly")
    assert (restored["revoked_keys"], restored["warnings"]) == (["leaked"], [])
    server("up")
    assert "leaked" not in server("models key list")
    assert {file: file.read_bytes() for file in keys} == keys
    box(f"join {invitation} {box.flags}", code=1)
