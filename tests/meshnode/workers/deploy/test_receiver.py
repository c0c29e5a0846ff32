"""A host's side of a push: who may accept apps at all, and what becomes of one that does not load."""

import asyncio

import pytest

from meshnode import Config
from meshnode.errors import AppError, ConfigError, InvalidInput, MeshError, Overloaded
from meshnode.mesh import Caller
from meshnode.workers.deploy.app_store import Changes, KeptApps
from meshnode.workers.deploy.bundle import file_of
from meshnode.workers.deploy.receiver import AskHeld, GoBack, Hosting, TakeApp, open_kept
from meshnode.workers.deploy.reload import Reloaded

CALLER = Caller("a" * 32, 0.0)


class Host:
    """Hosting with everything around it made up: `loads` is what loading an app does."""

    def __init__(self, kept):
        self.answers = {}
        self.loaded = []
        self.loads = lambda folder: None
        self.hosting = Hosting(self, kept, self._load, set)
        self.hosting.serve()

    def serve(self, kind, responder):
        self.answers[kind] = responder

    def members(self):
        return []

    async def _load(self, folder):
        await asyncio.sleep(0)
        self.loads(folder)
        self.loaded.append(folder)
        return Reloaded("v", ["qa"])

    async def ask(self, message):
        return await self.answers[type(message)](message, CALLER)


@pytest.fixture
async def host(tmp_path):
    host = Host(KeptApps(tmp_path / "apps"))
    yield host
    await host.hosting.close()


def app(text):
    return TakeApp([file_of("app.py", text.encode())])


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"key_file": None}, "requires a mesh with a key"),
        ({"insecure": 1}, "requires a mesh with a key"),
        ({"app": None}, "say which app to load"),
        ({"app": "/srv/app.py:app"}, "say which app to load"),
        ({"app": "../app.py:app"}, "say which app to load"),
        ({"role": "client"}, "runs no programs"),
        ({"workers": 0}, "runs no programs"),
    ],
)
def test_who_must_not_accept_apps_is_told_why(tmp_path, settings, why):
    good = {"accept_apps": tmp_path / "apps", "key_file": tmp_path / "mesh.key", "app": "app:app"}
    assert open_kept(Config(**good)) is not None
    with pytest.raises(ConfigError, match=why):
        open_kept(Config(**{**good, **settings}))


async def test_a_node_accepts_nothing_unless_it_was_told_to():
    assert open_kept(Config()) is None
    host = Host(None)
    assert not (await host.ask(AskHeld())).accepts
    for message in (app("1"), GoBack()):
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
    held = await host.ask(AskHeld(files=True))
    assert (list(held.digests), held.previous) == (["app.py"], None)


async def test_workers_go_back_when_the_disk_does_not_take_the_switch(host, monkeypatch):
    await host.ask(app("1"))

    def full(self, arrived):
        raise MeshError("no space")

    monkeypatch.setattr(KeptApps, "switch", full)
    with pytest.raises(MeshError, match="no space"):
        await host.ask(app("2"))
    first, second, last = host.loaded
    assert first == last != second


async def test_one_app_at_a_time_and_it_is_carried_through_when_who_asked_goes_away(host):
    asked = asyncio.create_task(host.ask(app("1")))
    await asyncio.sleep(0)  # it has begun
    taking = host.hosting._taking
    with pytest.raises(Overloaded, match="already deploying another app"):
        await host.ask(app("2"))
    asked.cancel()
    await taking
    assert (await host.ask(AskHeld())).current is not None


async def test_going_back_is_undone_by_going_back(host):
    with pytest.raises(InvalidInput, match="no earlier app"):
        await host.ask(GoBack())
    await host.ask(app("1"))
    await host.ask(app("2"))
    await host.ask(GoBack())
    await host.ask(GoBack())
    assert host.loaded[2] == host.loaded[0]
    assert host.loaded[3] == host.loaded[1]


async def test_going_back_tells_what_changes_also_after_the_same_files_came_again(host):
    await host.ask(app("1"))
    await host.ask(app("2"))
    assert (await host.ask(app("2"))).changes == Changes()
    assert (await host.ask(GoBack())).changes == Changes(changed=["app.py"])
    assert host.loaded[-1] == host.loaded[0]


async def test_the_same_files_twice_are_no_way_back(host):
    await host.ask(app("1"))
    await host.ask(app("1"))
    with pytest.raises(InvalidInput, match="no earlier app"):
        await host.ask(GoBack())
