"""Receiving pushes: preconditions, load failures and rollback."""

import asyncio
import time

import pytest
from meshnode.workers.deploy.receiver import DeployApp, GetDeployStatus, RollBackApp, open_app_store

from meshnode import Config
from meshnode.errors import AppError, ConfigError, InvalidInput, MeshError, Overloaded
from meshnode.shipping.bundle import file_of
from meshnode.workers.deploy.app_store import AppStore, FileChanges, Push
from tests.meshnode.workers.deploy.receiver_host import Host


@pytest.fixture
async def host(tmp_path):
    host = Host(AppStore(tmp_path / "apps"))
    yield host
    await host.hosting.close()


def push():
    return Push(time.time_ns() // 1000)


def app(text):
    return DeployApp([file_of("app.py", text.encode())], False, push())


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"insecure": 1}, "requires a mesh with a key"),
        ({"app": "/srv/app.py:app"}, "set which app to load"),
        ({"app": "../app.py:app"}, "set which app to load"),
        ({"role": "client"}, "runs no programs"),
        ({"workers": 0}, "runs no programs"),
    ],
)
def test_invalid_accept_apps_config_is_rejected(tmp_path, settings, why):
    good = {"accept_apps": tmp_path / "apps", "key_file": tmp_path / "mesh.key", "app": "app:app"}
    assert open_app_store(Config(**good)) is not None
    with pytest.raises(ConfigError, match=why):
        open_app_store(Config(**{**good, **settings}))


def test_host_without_an_app_takes_no_pushes(tmp_path):
    assert open_app_store(Config(accept_apps=tmp_path / "apps", key_file=tmp_path / "mesh.key"), "own:app") is None
    assert (tmp_path / "apps").is_dir()


async def test_pushes_are_disabled_by_default():
    assert open_app_store(Config()) is None
    host = Host(None)
    assert not (await host.ask(GetDeployStatus())).accepts
    for message in (app("1"), RollBackApp(push())):
        with pytest.raises(InvalidInput, match="accepts no apps"):
            await host.ask(message)
    assert host.loaded == []


async def test_an_app_that_does_not_load_leaves_everything_as_it_was(host, tmp_path):
    await host.ask(app("1"))
    there = sorted(path.name for path in (tmp_path / "apps").iterdir())

    def fail(folder):
        raise AppError("broken")

    host.loads = fail
    with pytest.raises(AppError, match="broken"):
        await host.ask(app("2"))
    assert sorted(path.name for path in (tmp_path / "apps").iterdir()) == there
    held = await host.ask(GetDeployStatus(files=True))
    assert (list(held.digests), held.previous) == (["app.py"], None)


async def test_workers_roll_back_on_a_disk_error(host, monkeypatch):
    await host.ask(app("1"))

    def full(self, *_unused):
        raise MeshError("no space")

    monkeypatch.setattr(AppStore, "switch", full)
    with pytest.raises(MeshError, match="no space"):
        await host.ask(app("2"))
    first, second, last = host.loaded
    assert first == last != second


async def test_deployment_is_exclusive_and_survives_a_disconnect(host):
    pending = asyncio.create_task(host.ask(app("1")))
    await asyncio.sleep(0)  # it has started
    deployment = host.hosting._deploying
    with pytest.raises(Overloaded, match="already deploying another app"):
        await host.ask(app("2"))
    pending.cancel()
    await deployment
    assert (await host.ask(GetDeployStatus())).current is not None


async def test_second_rollback_undoes_the_first(host):
    with pytest.raises(InvalidInput, match="no earlier app"):
        await host.ask(RollBackApp(push()))
    await host.ask(app("1"))
    await host.ask(app("2"))
    await host.ask(RollBackApp(push()))
    await host.ask(RollBackApp(push()))
    assert host.loaded[2] == host.loaded[0]
    assert host.loaded[3] == host.loaded[1]


async def test_rollback_reports_changes_after_an_identical_push(host):
    await host.ask(app("1"))
    await host.ask(app("2"))
    assert (await host.ask(app("2"))).changes == FileChanges()
    assert (await host.ask(RollBackApp(push()))).changes == FileChanges(changed=["app.py"])
    assert host.loaded[-1] == host.loaded[0]


async def test_a_first_push_rolls_back_to_the_local_app_even_if_repeated(host, tmp_path):
    await host.ask(app("1"))
    await host.ask(app("1"))
    assert (await host.ask(RollBackApp(push()))).changes == FileChanges(removed=["app.py"])
    assert host.loaded[-1] is AppStore(tmp_path / "apps").folder is None
    await host.ask(RollBackApp(push()))
    assert (host.loaded[-1] / "app.py").read_text() == "1"


async def test_no_serving_worker_loads_an_app_that_does_not_build(host, tmp_path):
    def fail(_folder):
        raise AppError("its builder raised")

    host.builds = fail
    with pytest.raises(AppError, match="its builder raised"):
        await host.ask(app("1"))
    assert host.loaded == list((tmp_path / "apps").glob("0*")) == []
    await host.ask(DeployApp(app("1").files, skip_build=True, push=push()))
    assert len(host.loaded) == 1
