"""Pushes, rollbacks and promotions on real nodes in this process."""

import asyncio
import io

import pytest
from structlog.testing import capture_logs

from meshnode.backup.records import AppArchive
from meshnode.backup.restore import restore_backup, verify_backup
from meshnode.core.host.node_registry import registered
from meshnode.core.serialization import pack, unpack
from meshnode.errors import AppError, InvalidInput, MeshError, Unreachable
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.node.features import hosted_apps
from meshnode.workers.deploy import sender
from meshnode.workers.deploy.listing import list_releases
from tests.meshnode.backup import backups
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.shipping.wheels import local_index, write_wheel
from tests.meshnode.workers.deploy.pushes import push, roll_back, start_with_own_app
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("no_import_into_this_process")

#: Its program loads only a state that has the key of its code.
APP = """
import os, meshnode
app = meshnode.App()

@app.program({program!r}, timeout_s=900)
class Program:
    word = None

    def __init__(self):
        {building}

    def load_state(self, state):
        self.word = state[{key!r}]

    def __call__(self, inputs):
        return {{"answer": [{key!r}, self.word]}}
"""


def source(key, program="qa", building="pass"):
    return APP.format(key=key, program=program, building=building)


async def answer(node, program="qa", **options):
    return (await node.programs.call(program, {}, **options)).prediction["answer"]


async def test_code_and_state_go_forward_and_back_together(lab):
    a = await lab.start("a")
    await push(a, source("one"))
    await a.programs.promote("qa", {"one": "promoted later"})
    with pytest.raises(AppError, match=r"nothing has changed.*version 1, so push with --state qa=FILE"):
        await push(a, source("two"))
    assert (await push(a, source("two"), {"two": "pushed"})).started == [2]
    assert (await push(a, source("two"), {"two": "pushed"})).kept == [2]
    assert await answer(a) == ["two", "pushed"]
    for change in (a.programs.rollback("qa"), a.programs.promote("qa", 1)):
        with pytest.raises(InvalidInput, match="cannot be loaded"):
            await change
    await roll_back(a)
    response = await a.programs.call("qa", {})
    assert (response.prediction["answer"], response.release, response.version) == (["one", "promoted later"], 1, 1)
    await roll_back(a)
    await a.programs.promote("qa", {"two": "worse"})
    assert (await a.programs.promote("qa", 2)).source == "file"
    assert await answer(a) == ["two", "pushed"]
    await sender.remove(a.mesh, "")
    assert (a.mesh.me.programs, a.programs.names()) == (set(), [])
    await roll_back(a, number=1)
    assert await answer(a) == ["one", "promoted later"]
    assert a.mesh.state.machine.releases.get(1).timeouts_s == {"qa": 900}
    listed = [(one["release"], one["programs"]["qa"]["version"], one["hosts"]) for one in await list_releases(a.mesh)]
    assert listed == [(2, 4, []), (1, 1, ["a"])]


async def test_a_program_that_cannot_serve_degrades_health_until_its_state_is_fixed(lab, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(tmp_path / "run"))
    a = await lab.start("a", http=True)
    await push(a, source("one"), {"two": "for other code"}, skip_build=True)
    with pytest.raises(MeshError, match="KeyError"):
        await answer(a)
    assert await answer(a, state={"one": "given"}) == ["one", "given"]
    assert "KeyError" in a.health()["workers"]["problem"]
    with registered(a.ready, a.token):
        (listed,) = (await CommandLine(tmp_path).run("programs", "--json")).json
        checked = await CommandLine(tmp_path).run("doctor")
    assert (listed["nodes"], list(listed["unable"])) == ([], ["a"])
    assert checked.code == 1
    assert "program qa on a" in checked.out
    await a.programs.promote("qa", {"one": "fixed"})
    assert a.health()["workers"]["status"] == "ok"


async def test_apps_run_side_by_side_and_do_not_harm_each_other(lab):
    a = await lab.start("a")
    await push(a, source("one"), {"one": "kept"})
    other = {"src/books/main.py": source("other", "rank")}
    for files, options, reason in [
        (source("other", "rank"), {}, "would remove the promoted 'qa'"),
        (source("one"), {"name": "books"}, "'qa' belongs to the unnamed app"),
        (other, {}, "no app.py"),
        (other, {"location": "../main.py:app"}, "not among the files"),
        (source("other", "rank"), {"name": "books", "state": {}}, "has no program 'qa'"),
        (source("one"), {"tags": {"gpu": "yes"}}, "no matching host"),
    ]:
        with pytest.raises(InvalidInput, match=reason):
            await push(a, files, **options)
    await push(a, other, name="books", location="books.main:app")
    assert [await answer(a), await answer(a, "rank")] == [["one", "kept"], ["other", None]]
    await roll_back(a, name="books")
    assert (a.mesh.me.programs, await answer(a)) == ({"qa"}, ["one", "kept"])


async def test_a_call_that_has_not_seen_the_first_release_runs_in_the_hosts_own_app(lab, monkeypatch):
    a = await start_with_own_app(lab, source("own"), monkeypatch)
    await a.programs.promote("qa", {"own": "state"})
    with pytest.raises(InvalidInput, match="would remove the promoted 'qa'"):
        await push(a, source("other", "rank"))
    await push(a, source("one"), {"one": "state"})
    late = RunTask("qa", pack({}), b'{"own": "state"}', is_unreleased=True)
    assert unpack((await a.mesh.request("a", late)).prediction)["answer"] == ["own", "state"]
    assert await answer(a) == ["one", "state"]
    await roll_back(a)
    assert await answer(a) == ["own", "state"]


@pytest.mark.slow
async def test_hosts_converge_on_the_releases_that_are_meant_for_them(lab, tmp_path, monkeypatch):
    monkeypatch.setattr(hosted_apps, "RETRY_S", 0.1)
    server = await lab.start("server", accepts=False, data_dir=tmp_path / "data")
    await lab.start("b", voter="never", tags={"gpu": "yes"})
    c = await lab.start("c", voter="never")
    obstacle = tmp_path / "obstacle"
    fails_on_c = source(
        "one", building=f"assert not ('/c/' in __file__ and os.path.exists({str(obstacle)!r})), 'no GPU'"
    )
    obstacle.touch()
    with pytest.raises(AppError, match=r"because of the host c.*no GPU"):
        await push(server, fails_on_c)
    assert await list_releases(server.mesh) == []
    await push(server, fails_on_c, {"one": "state"}, tags={"gpu": "yes"})
    await push(server, source("other", "rank"), on=["c"])
    assert [one.programs for one in server.members()] == [{"qa"}, {"rank"}, set()]
    with pytest.raises(Unreachable, match="c is the last host of the program 'rank'"):
        await c.leave()
    await roll_back(server, on=["c"])
    assert (c.mesh.me.programs, await answer(c)) == (set(), ["one", "state"])

    await lab.nodes.crash("c")
    await push(server, f"open({str(obstacle)!r}).read() if '/c/' in __file__ else 0\n" + source("two"), {"two": "new"})
    await until(lambda: len(list(tmp_path.glob("data/app-archives/*"))) == 3, "the server to keep all files")
    await lab.nodes.crash("b")
    await until(lambda: "no host runs 'qa'" in server.health().get("programs", {}).get("problem", ""))
    obstacle.unlink()
    c = await lab.start("c", voter="never")
    await until(lambda: "FileNotFoundError" in (c.health()["workers"].get("problem") or ""), "c to report the release")
    obstacle.touch()
    await until(lambda: "programs" not in server.health(), "c to try again")
    assert await answer(server) == ["two", "new"]


@pytest.mark.slow
async def test_a_host_on_which_a_program_fails_does_not_let_its_last_working_host_retire(lab):
    await lab.start("server", accepts=False)
    b = await lab.start("b", voter="never")
    await push(b, source("one", building="if '/c/' in __file__: raise OSError('no database')"))
    c = await lab.start("c", voter="never")
    await until(lambda: "no database" in (c.health()["workers"].get("problem") or ""), "c to build it")
    await until(lambda: [one.name for one in b.members() if one.programs] == ["b", "c"])
    (release,) = await list_releases(b.mesh)
    assert (release["hosts"], list(release["problems"])) == (["b"], ["c"])
    with pytest.raises(Unreachable, match="b is the last host of the program 'qa'"):
        await b.retire()


async def test_a_push_is_audited_even_if_its_caller_leaves_right_after_the_switch(lab):
    a = await lab.start("a")
    with capture_logs() as logs:
        pushing = asyncio.create_task(push(a, source("one")))
        a.mesh.state.listen(lambda _: a.mesh.state.machine.releases.revision and pushing.cancel())
        await asyncio.wait([pushing])
    assert pushing.cancelled()
    assert [(one["action"], one["target"]) for one in logs if one["event"] == "audit"] == [("app.push", "unnamed")]


@pytest.mark.slow
async def test_a_change_at_a_follower_returns_once_all_hosts_have_switched(lab):
    nodes = [await lab.start(name) for name in "abc"]
    await push(nodes[0], source("one"))
    await push(nodes[0], source("two"))
    for revision, node in enumerate(nodes * 2, 3):
        await roll_back(node)
        assert [one.mesh.state.machine.releases.revision for one in nodes] == [revision] * 3


async def test_a_canceled_push_changes_nothing(lab):
    a = await lab.start("a")
    waiting = f"open({str(lab.folder / 'building')!r}, 'w')\n        while not os.path.exists({str(lab.gate)!r}): pass"
    pushing = asyncio.create_task(push(a, source("one", building=waiting)))
    await until((lab.folder / "building").exists)
    pushing.cancel()
    await asyncio.wait([pushing])
    lab.gate.touch()
    assert (await push(a, source("two"))).started == [1]


@pytest.mark.slow
async def test_a_host_keeps_its_app_when_the_mesh_loses_its_state(lab):
    await push(await lab.start("a"), source("one"))
    await lab.nodes.crash("a")
    a = await lab.start("a")
    assert await answer(a) == ["one", None]
    await until(lambda: a.mesh.state.machine.releases.of_program("qa"), "the release")
    assert await answer(a) == ["one", None]


@pytest.mark.slow
async def test_a_backup_restores_releases_with_their_package_versions_and_hides_credentials(lab, tmp_path, monkeypatch):
    for name, value in local_index(tmp_path / "wheels").items():
        monkeypatch.setenv(name, value)
    a = await lab.start("a", data_dir=tmp_path / "data")
    files = {"app.py": "import greeting\n" + source("one").replace("self.word]", "self.word, greeting.VERSION]")}
    files["requirements.txt"] = "greeting\n# private @ https://user:made-up-password@example.org/private.whl"
    await push(a, files, {"one": "state"})
    records = await backups.take(a)
    assert sum(isinstance(one, AppArchive) for one in records) == 1
    backup = backups.file_of(*records)
    assert b"made-up-password" not in backup
    await lab.nodes.crash("a")

    write_wheel(tmp_path / "wheels", "greeting", "3")
    restore_backup(
        io.BytesIO(backup), verify_backup(io.BytesIO(backup)), tmp_path / "new", f"sqlite:///{tmp_path}/b.db"
    )
    b = await lab.start("b", data_dir=tmp_path / "new")
    await until(lambda: b.mesh.me.programs, "the release")
    assert await answer(b) == ["one", "state", "2"]

    await push(b, source("two"), {"two": "since the backup"})
    await lab.nodes.crash("b")
    restore_backup(
        io.BytesIO(backup), verify_backup(io.BytesIO(backup)), tmp_path / "new", f"sqlite:///{tmp_path}/b.db"
    )
    b = await lab.start("b", data_dir=tmp_path / "new")
    assert await answer(b) == ["one", "state", "2"]
    assert (await b.programs.promote("qa", {"one": "other"})).version == 3
    await roll_back(b, number=2)
    assert await answer(b) == ["two", "since the backup"]


@pytest.mark.parametrize(("tags", "reason"), [({}, None), ({"gpu": "yes"}, "large.*weights")])
async def test_only_the_roles_of_a_host_are_built_there(lab, tags, reason):
    team = source("one") + (
        "app.program('large')(lambda: open('weights'))\n"
        "gpu = meshnode.role('large', tags={'gpu': 'yes'})\n"
        "app.add(meshnode.ecosystem('team', coordinator=lambda inputs: {}, gpu=gpu))"
    )
    a = await lab.start("a", tags=tags)
    if reason is None:
        assert (await push(a, team)).started == [1]
    else:
        with pytest.raises(AppError, match=reason):
            await push(a, team)


async def test_the_last_host_of_a_model_retires_only_by_force(lab):
    model = {"small": {"base": "http://127.0.0.1:9/v1"}}
    await lab.start("server", accepts=False)
    b = await lab.start("b", accepts=False, voter="never", models=model)
    with pytest.raises(Unreachable, match="b is the last host of the model 'small'"):
        await b.retire()
    assert b.serving
    await b.retire(force=True)
    assert not b.serving


async def test_a_host_retires_if_a_vendors_wildcard_elsewhere_serves_its_model(lab, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "made-up-key")
    monkeypatch.setenv("OPENAI_BASE_URL", "http://127.0.0.1:9/v1")
    await lab.start("server", accepts=False, providers=["openai"])
    b = await lab.start("b", accepts=False, voter="never", models={"gpt-4o-mini": {"base": "http://127.0.0.1:9/v1"}})
    await until(lambda: len(b.models.offers()) == 2, "the server's offer")
    await b.retire()
    assert not b.serving


async def test_the_command_releases_the_state_of_a_run(lab, tmp_path, monkeypatch):
    runs = f"sqlite:///{tmp_path}/a.db"
    monkeypatch.setenv("MESHNODE_RUNS", runs)
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", str(tmp_path / "run"))
    a = await lab.start("a", http=True)
    await push(a, source("one"))
    run = (await a.evaluate("qa", [{"answer": "x"}], state={"one": "evaluated", "two": "evaluated"})).run
    (tmp_path / "project/app.py").write_text(source("two"))
    with registered(a.ready, a.token):
        pushed = await CommandLine(tmp_path).run("app", "push", "project", "--state", f"qa={run}", MESHNODE_RUNS=runs)
    assert f"release 2 runs on a: qa (version 1, run {run})" in pushed.err
    assert await answer(a) == ["two", "evaluated"]
