"""Every command of `runs` finds every kind of run by its id, its name or "last", through a node or a seed."""

import json
from contextlib import nullcontext
from itertools import count

import click
import pytest

from meshnode.cli.commands import cli
from meshnode.cli.connection import temporary_node
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.runs.commands import runs
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.errors import MeshError
from tests.e2e.conftest import APP, Cluster

pytestmark = pytest.mark.slow

#: They last until they are cancelled, except for the attached one.
SUBMISSIONS = {
    "attached": "eval reverse {data}/two.jsonl --metric exact",
    "evaluation": "eval slow_reverse {data}/most.jsonl --metric exact --detach",
    "optimization": "optimize slow_reverse {data}/many.jsonl --metric exact --vary k=1,2,3,4,5,6,7,8 --detach",
    "selection": "demos select slow_reverse {data}/many.jsonl --detach",
    "job": "submit {flags} -- sleep 600",
    "sweep": "submit --each n=600,601 {flags} -- sleep {{n}}",
}
NAMES = (f"name-{number}" for number in count())


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    cluster = Cluster(folder := tmp_path_factory.mktemp("host"))
    save_keys(folder / "mesh.key", KeyFile((make_key(),)))
    cluster.environment |= {"MESHNODE_KEY_FILE": str(folder / "mesh.key"), "MESHNODE_RUNS": f"sqlite:///{folder}/a.db"}
    (folder / "project").mkdir()
    for name, size in (("two", 2), ("many", 400), ("most", 20_000)):
        rows = (json.dumps({"text": f"a{at}", "answer": f"a{at}"[::-1]}) + "\n" for at in range(size))
        (folder / f"project/{name}.jsonl").write_text("".join(rows))
    try:
        cluster.start("a", arguments=("--workers", "1", "--accept-apps", str(folder / "apps")))
        yield cluster
    finally:
        cluster.close()


@pytest.fixture(params=["node", "seed"])
def command(request, host, monkeypatch, capfd, tmp_path):
    """Run commands in this process. With a seed, it has no local node, and they share one temporary client."""
    monkeypatch.setattr(temporary_node, "configure_logs", lambda _, form: None)  # it would keep the captured stream
    monkeypatch.chdir(host.folder / "project")
    monkeypatch.setenv("MESHNODE_KEY_FILE", host.environment["MESHNODE_KEY_FILE"])
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{tmp_path}/laptop.db")
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(host.folder / "run" if request.param == "node" else tmp_path))
    flags, connection = "--json", MeshConnection(seeds=(host.nodes[0].seed,))
    if request.param == "seed":
        flags, client = f"--json --seed {host.nodes[0].seed}", connection.any_node()
        monkeypatch.setattr(temporary_node, "serve_temporary_node", lambda _: nullcontext(client))

    def run(line):
        """Return the JSON output, or the error's message."""
        capfd.readouterr()
        try:
            cli.main(
                (line.format(flags=flags) if "{flags}" in line else f"{line} {flags}").split(), standalone_mode=False
            )
        except (MeshError, click.UsageError) as error:
            return json.loads(out) if (out := capfd.readouterr().out) else str(error)
        return json.loads(capfd.readouterr().out)

    yield run
    connection.close()


def test_all_commands_that_take_a_run_are_covered():
    taking = {name for name, one in runs.commands.items() if any(isinstance(p, click.Argument) for p in one.params)}
    assert taking == {"status", "wait", "pause", "resume", "cancel", "delete", "show", "diff", "export", "rescore"}


@pytest.mark.parametrize("kind", SUBMISSIONS)
def test_commands_find_the_run(host, command, kind, tmp_path):
    for by in ("id", "name", "last"):
        name, line = next(NAMES), SUBMISSIONS[kind]
        if "{flags}" in line:
            run_id = command(line.replace("{flags}", f"--name {name} {{flags}}"))["run"]
        else:
            run_id = host.json(*line.format(data=host.folder / "project").split(), "--name", name)["run"]
        run = {"id": run_id, "name": name, "last": "last"}[by]
        check(command, kind, run, run_id, tmp_path / f"{by}.jsonl")


def test_an_attached_run_with_an_app_says_that_it_used_one_host(host):
    line = f"eval reverse {host.folder}/project/two.jsonl --metric exact --app {APP}".split()
    assert "only on this machine; add --detach" in host.meshnode(*line).stderr
    assert "--detach" not in host.meshnode(*line, "--no-mesh").stderr


def check(command, kind, run, run_id, out):
    def status_after(verb):
        found = command(f"runs {verb} {run}")
        assert isinstance(found, dict), (verb, run, found)
        assert found["run"] == run_id
        return found["status"]

    if kind != "attached":
        assert status_after("status") in ("queued", "running")
        assert status_after("pause") == "paused"
    shown = command(f"runs show {run}")
    assert shown["run" if kind == "sweep" else "run_id"] == run_id
    for line in (f"export {run} --out {out}", f"diff {run} {run}"):
        if isinstance(read := command(f"runs {line}"), str):  # it may have no rows yet
            assert run_id in read or "no rows" in read
            assert "no run" not in read
        assert (f"`meshnode runs status {run_id}` lists" in str(read)) == (kind == "sweep")
    if kind == "attached":
        assert [status_after(verb) for verb in ("status", "wait")] == ["done", "done"]
        for verb in ("pause", "resume", "cancel", "delete"):
            assert f"--resume {run_id}" in command(f"runs {verb} {run}")
        assert command(f"runs rescore {run} --metric exact")["score"] == 100
        return
    assert status_after("resume") in ("queued", "running")
    assert [status_after(verb) for verb in ("cancel", "wait", "delete")] == ["cancelled", "cancelled", "deleted"]


def test_a_suggested_command_reaches_the_same_mesh(host):
    run = host.json("eval", "reverse", f"{host.folder}/project/two.jsonl", "--metric", "exact")["run"]
    seed = ["--seed", host.nodes[0].seed]
    suggested = host.meshnode("logs", run, *seed, check=False).stderr.split("`")[1].split()
    assert suggested == ["meshnode", "runs", "show", run, *seed]
    assert run in host.meshnode(*suggested[1:]).stdout
