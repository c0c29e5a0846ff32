"""Hosts that were absent during a push or rollback."""

from types import SimpleNamespace

import pytest
from meshnode.workers.deploy.receiver import DeployApp, RollBackApp

from meshnode.errors import MeshError
from meshnode.programs.app import App
from meshnode.shipping.bundle import file_of
from meshnode.workers.deploy import catch_up, initial_app
from meshnode.workers.deploy.app_store import AppStore, Push
from meshnode.workers.deploy.sender import push, roll_back
from tests.meshnode.jobs.conftest import lab as lab
from tests.meshnode.workers.deploy.receiver_host import Host
from tests.support.waiting import until

APP = """
import os, meshnode
assert not ({fails} and "/b/" in os.path.abspath(__file__)), "a package is missing"
app = meshnode.App()
app.program("qa")(lambda: lambda inputs: {{"answer": {answer!r}}})
"""


DIES_ONCE_ON_B = """
if "/b/" in os.path.abspath(__file__) and not os.path.exists({marker!r}):
    open({marker!r}, "w").close()
    os.kill(os.getpid(), 9)
"""


def files(answer, *, fails_on_b=False):
    return [file_of("app.py", APP.format(answer=answer, fails=fails_on_b).encode())]


@pytest.mark.slow
@pytest.mark.real_workers
async def test_a_returning_host_catches_up_or_stops_serving(lab, monkeypatch, tmp_path):
    async def load_aside(location, folder):  # a node also imports its app, which must not stay in this process
        app = App()
        app._loaded_from = location
        app.program("qa")(lambda: None)
        return app

    monkeypatch.setattr(initial_app, "load_app_aside", load_aside)
    monkeypatch.setattr(catch_up, "RETRY_S", 0.1)
    a = await lab.start("a")

    async def return_after(change):
        await lab.nodes.running.pop("b").stop()
        await until(lambda: [one.name for one in a.members() if one.state == "alive"] == ["a"])
        assert [one.get("error") for one in await change()] == [None]
        return await lab.start("b", voter="never")

    async def answer_of(node):
        await until(lambda: node.mesh.me.programs)
        return (await node.programs.call("qa", {}, distributed=False)).prediction["answer"]

    await lab.start("b", voter="never")
    await push(a.mesh, files("first"), (), {})
    assert await answer_of(await return_after(lambda: push(a.mesh, files("fix"), (), {}))) == "fix"
    assert await answer_of(await return_after(lambda: roll_back(a.mesh, (), {}))) == "first"
    assert await answer_of(await return_after(lambda: push(a.mesh, files("canary"), ["a"], {}))) == "first"
    killed = (APP.format(answer="again", fails=False) + DIES_ONCE_ON_B.format(marker=str(tmp_path / "died"))).encode()
    assert await answer_of(await return_after(lambda: push(a.mesh, [file_of("app.py", killed)], (), {}))) == "again"
    assert (tmp_path / "died").exists()
    b = await return_after(lambda: push(a.mesh, files("broken", fails_on_b=True), (), {}))
    await until(lambda: "a package is missing" in b.health()["workers"]["problem"])
    with pytest.raises(MeshError):
        await b.programs.call("qa", {}, distributed=False)
    await push(a.mesh, files("last"), (), {})
    assert (await answer_of(b), b.health()["workers"]["status"]) == ("last", "ok")


async def test_a_host_misses_only_later_pushes_that_were_meant_for_it(tmp_path):
    peer, host = Host(AppStore(tmp_path / "peer")), Host(store := AppStore(tmp_path / "host"))
    host.me = SimpleNamespace(tags={"site": "x"})
    now = int(store.created * 1e6)

    async def missed_after(message):
        await peer.ask(message)
        return [one.serial - now for one in AppStore(tmp_path / "peer").log.pushes if host.hosting.has_missed(one)]

    assert await missed_after(DeployApp(files("before it joined"), False, Push(now - 1, {}))) == []
    assert await missed_after(DeployApp(files("to all"), False, Push(now + 1, {}))) == [1]
    assert await missed_after(DeployApp(files("to another site"), False, Push(now + 2, {"site": "y"}))) == [1]
    assert await missed_after(DeployApp(files("to its site"), False, Push(now + 3, {"site": "x"}))) == [1, 3]
    assert await missed_after(RollBackApp(Push(now + 4))) == [1]  # undone on the hosts that took it
    await host.ask(DeployApp(files("to this host"), False, Push(now + 5)))
    assert await missed_after(DeployApp(files("to the peer"), False, Push(now + 6))) == []
    for one in (peer, host):
        await one.hosting.close()
