"""Advertising programs and reloading the app."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from meshnode import App, Config
from meshnode.core.serialization import pack, unpack
from meshnode.errors import AppError, InvalidInput, UnknownMethod
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.mesh import Caller
from meshnode.node.features.task_service import TaskService
from meshnode.programs.app import load_app
from meshnode.workers.deploy.reload import Reload
from tests.meshnode.instant_state import InstantState

APP = """
import meshnode
app = meshnode.App()
app.program({!r})(lambda: lambda inputs: {{"answer": {!r}}})
"""
ANYBODY = Caller("aa", 0.0)


class Nowhere:
    """A stub mesh that receives no requests."""

    state = InstantState()

    def serve(self, kind: Any, responder: Any) -> None:
        del kind, responder


async def test_reload_advertises_and_runs_the_new_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "modules", dict(sys.modules))
    file = tmp_path / "own.py"
    file.write_text(APP.format("qa", "old"))
    work = TaskService(load_app(f"{file}:app"), Config(port=0, worker_threads=2), Nowhere(), None)
    offered: list[set[str]] = []
    try:
        await work.start(lambda slots, busy: None, {}, offer=lambda names: offered.append(set(names)))
        assert (work.programs, offered) == (("qa",), [])
        file.write_text("def (")
        with pytest.raises(AppError, match="invalid syntax"):
            await work.reload(Reload(), ANYBODY)
        assert unpack((await work.run(RunTask("qa", pack({})), ANYBODY)).prediction) == {"answer": "old"}
        file.write_text(APP.format("qb", "new"))
        assert (await work.reload(Reload(), ANYBODY)).programs == ["qb"]
        assert (work.programs, offered) == (("qb",), [{"qb"}])
        assert unpack((await work.run(RunTask("qb", pack({})), ANYBODY)).prediction) == {"answer": "new"}
        with pytest.raises(UnknownMethod, match="its programs: qb"):
            await work.run(RunTask("qa", pack({})), ANYBODY)
    finally:
        await work.close()


@pytest.mark.parametrize(("app", "why"), [(None, "start one with --app"), (App(), "defined in its own process")])
async def test_impossible_reload_is_reported(app: App | None, why: str) -> None:
    with pytest.raises(InvalidInput, match=why):
        await TaskService(app, Config(port=0), Nowhere(), None).reload(Reload(), ANYBODY)
