"""A host on which a program can't be built reports the failure until a build succeeds."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from meshnode.errors import AppError
from meshnode.programs.app import App
from meshnode.workers.pool import ThreadPool
from tests.meshnode.workers.conftest import answer, task


async def test_build_failure_is_reported_until_a_build_succeeds(tmp_path: Path) -> None:
    app, key = App(), tmp_path / "key"

    @app.program("keyed")
    def keyed() -> Any:
        key.read_text()
        return lambda inputs, session=None: {"answer": 1}

    async with ThreadPool(app) as pool:
        assert pool.statistics()["unbuilt"] == {}
        with pytest.raises(AppError):
            await pool.run(task("keyed"))
        assert "its builder raised FileNotFoundError" in pool.statistics()["unbuilt"]["keyed"]
        key.touch()
        assert answer(await pool.run(task("keyed"))) == 1
        assert pool.statistics()["unbuilt"] == {}
