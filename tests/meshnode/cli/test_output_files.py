"""Commands never destroy a file, and an app's output never corrupts their results."""

import json
import os
from contextlib import closing

import pytest

from meshnode.cli.common.output_files import OutputFile, check_outputs, publish, write_result
from meshnode.cluster.security.certificates import make_authority
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.core.host.ready_file import clear_ready_file, write_ready_file
from meshnode.errors import ConfigError, MeshError
from meshnode.storage import open_runs

APP = """
import atexit, os, sys, meshnode
print("noise: import")
print("noise: original", file=sys.__stdout__)
os.system("echo noise: subprocess")
atexit.register(print, "noise: exit")
app = meshnode.App()

@app.program("qa")
def qa():
    print("noise: builder")
    return lambda inputs, session=None: {"answer": "yes"}

@app.program("broken")
def broken():
    return lambda inputs, session=None: 1 / 0

@app.metric("noisy")
def noisy(example, prediction):
    os.write(1, b"noise: metric\\n")
    return 1.0
"""
LOCAL = "--metric noisy --app app:app"


@pytest.fixture
def project(tmp_path):
    (tmp_path / "app.py").write_text(APP)
    for name in ("dev.jsonl", "old.jsonl", "old.xml"):
        (tmp_path / name).write_text('{"question": "?", "answer": "yes"}\n' * 2)
    (tmp_path / "state.json").write_text("{}")
    (tmp_path / "soft.jsonl").symlink_to("dev.jsonl")
    (tmp_path / "hard.jsonl").hardlink_to(tmp_path / "dev.jsonl")
    save_keys(tmp_path / "mesh.key", KeyFile((make_key(),)))
    make_authority(tmp_path / "ca.key")
    (tmp_path / "tls").write_text("-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n")
    (tmp_path / "personal").write_text("sk-mesh-user-abc\n")
    return tmp_path


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file()}


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (f"eval qa dev.jsonl {LOCAL} --out soft.jsonl", "the input"),
        (f"eval qa d*.jsonl {LOCAL} --junit hard.jsonl", "the input"),
        (f"eval qa dev.jsonl {LOCAL} --out new/../dev.jsonl", "the input"),
        (f"eval qa dev.jsonl {LOCAL} --state state.json --junit state.json", "the input"),
        (f"eval qa dev.jsonl {LOCAL} --out new.csv --junit ./new.csv", "the output of --out"),
        (f"eval qa dev.jsonl {LOCAL} --junit app.py", "source code"),
        (f"eval qa dev.jsonl {LOCAL} --junit ca.key", "a key file"),
        (f"eval qa dev.jsonl {LOCAL} --junit tls", "a key file"),
        (f"optimize qa dev.jsonl {LOCAL} --out personal", "a key file"),
        (f"eval misspelt dev.jsonl {LOCAL} --out old.jsonl --junit old.xml", "misspelt"),
        (f"optimize qa dev.jsonl {LOCAL} --train old.jsonl --out old.jsonl", "the input"),
        (f"optimize qa dev.jsonl {LOCAL} --base state.json --out state.json", "the input"),
        ("demos select qa dev.jsonl --out dev.jsonl", "the input"),
        ("ca sign --data-dir node --ca ca.key --out ca.key", "the input"),
        ("ca sign --data-dir node --ca ca.key --out mesh.key", "a key file"),
        ("ca sign --data-dir node --ca ca.key --out node/identity.key", "a key file"),
        ("ca init --mesh-key mesh.key --out mesh.key", "already exists"),
        ("start --port 0 --ready-file dev.jsonl", "not a ready file"),
        ("lm serve --port 0 --ready-file dev.jsonl", "not a ready file"),
    ],
)
@pytest.mark.sweep
async def test_a_refused_command_changes_no_file(meshnode, project, command, reason):
    before = contents(project)
    done = await meshnode.run(*command.split())
    assert done.code != 0
    assert reason in done.err
    assert contents(project) == before


async def test_a_run_of_errors_replaces_the_report_but_not_earlier_rows(meshnode, project):
    before = contents(project)
    done = await meshnode.run(*f"eval broken dev.jsonl {LOCAL} --out old.jsonl --junit old.xml".split())
    assert (done.code, "keeps its earlier result" in done.err) == (1, True)
    assert contents(project)["old.jsonl"] == before["old.jsonl"]
    assert b"<error" in contents(project)["old.xml"]


@pytest.mark.parametrize("command", ["eval", "optimize --max-trials 1"])
async def test_output_of_the_app_goes_to_stderr(meshnode, project, command):
    done = await meshnode.run(*f"{command} qa dev.jsonl {LOCAL} --json".split())
    assert done.code == 0, done.err
    assert done.json["score"] == 100
    for source in ("import", "subprocess", "builder", "metric", "exit"):
        assert f"noise: {source}" in done.err


async def test_rows_can_go_to_stdout(meshnode, project):
    done = await meshnode.run(*f"eval qa dev.jsonl {LOCAL} --out /dev/fd/1".split())
    assert [json.loads(line)["index"] for line in done.out.splitlines()[:2]] == [0, 1]
    assert "100.00" in done.out


def test_no_output_is_replaced_if_another_cannot_be_written(project):
    before = contents(project)
    os.mkfifo(fifo := project / "fifo")
    reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    with closing(OutputFile("--out", project / "old.jsonl")) as rows, closing(OutputFile("--junit", fifo)) as report:
        os.close(reader)
        rows.write("new")
        report.write("new")
        assert contents(project) == before  # a kill at this point leaves no temporary file
        with pytest.raises(MeshError, match="--junit"):
            publish(rows, report)
    assert contents(project) == before


def test_a_writable_file_in_a_read_only_directory_is_written(project):
    project.chmod(0o500)
    try:
        write_result(project / "state.json", "new")
    finally:
        project.chmod(0o700)
    assert (project / "state.json").read_text() == "new"


def test_a_file_named_in_the_environment_is_an_input(project, monkeypatch):
    monkeypatch.setenv("MESHNODE_TOKEN_FILE", str(project / "old.xml"))
    with pytest.raises(ConfigError, match="the input"):
        check_outputs({"--out": project / "old.xml"})


def test_an_earlier_ready_file_is_removed_but_a_fifo_is_not(tmp_path):
    write_ready_file(tmp_path / "ready", {"pid": 1})
    os.mkfifo(tmp_path / "fifo")
    for name in ("ready", "fifo"):
        clear_ready_file(tmp_path / name)
    assert list(tmp_path.iterdir()) == [tmp_path / "fifo"]


def test_deleting_a_run_spares_other_files_in_its_folder(tmp_path):
    store = open_runs(f"file://{tmp_path}")
    (tmp_path / store.create_run("qa", run_id="one").run_id / "notes.txt").touch()
    store.append_metric("one", "score", 1.0)
    store.delete_run("one")
    assert [path.name for path in (tmp_path / "one").iterdir()] == ["notes.txt"]
