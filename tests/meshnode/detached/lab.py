"""Nodes that run a gated program as a detached run."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import meshnode
from consensus.machines.runs import RunRecord
from meshnode.detached.api import RunHandle
from tests.meshnode.nodes import Nodes, sees_voters

EXAMPLES = [{"n": n, "answer": str(n if n % 4 else -1)} for n in range(40)]
#: Rows may start out of order. With more slots than rows that wait for the gate, the first 20 rows always finish.
SLOTS = 24


class Lab:
    """Nodes whose program blocks from the example `gated_from` on, until the gate opens."""

    current: Lab  # for the program, whose own attributes would be copied

    def __init__(self, nodes: Nodes, folder: Path) -> None:
        self.nodes, self.folder = nodes, folder
        Lab.current = self
        self.gate = threading.Event()
        self.gated_from = 20
        self.calls: Counter[int] = Counter()
        self.errors: dict[int, Exception] = {}
        self.app = meshnode.App()
        self.app.program("echo")(lambda state=None: echo)

    async def answer(self, example: Any) -> dict[str, str]:
        self.calls[example["n"]] += 1
        while example["n"] >= self.gated_from and not self.gate.is_set():  # noqa: ASYNC110 - set from another loop
            await asyncio.sleep(0.05)
        if example["n"] in self.errors:
            raise self.errors[example["n"]]
        return {"answer": str(example["n"])}

    async def start(self, *names: str, store: str = "", **settings: Any) -> meshnode.Node:
        for name in names:
            url = f"sqlite:///{self.folder / (store or name)}.db"
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv("MESHNODE_RUNS", url)  # the node may open its store as it starts
                node = await self.nodes.start(name, app=self.app, workers=1, **settings)
            node.detached.store.url = url
        if len(names) >= 3:
            for name in names:
                await sees_voters(self.nodes[name], 3)
        return self.nodes[names[0]]

    def count(self, store: str, table: str = "finished") -> int:
        with closing(sqlite3.connect(self.folder / f"{store}.db")) as connection:
            if not connection.execute("SELECT 1 FROM sqlite_master WHERE name = ?", [f"meshnode_{table}"]).fetchall():
                return 0
            return int(connection.execute(f"SELECT count(*) FROM meshnode_{table}").fetchone()[0])

    async def limit_pages(self, name: str, pages: int) -> None:
        pragma = f"PRAGMA max_page_count = {pages}"
        await self.nodes[name].detached.store.call(
            lambda store: store._run(lambda db: db.exec_driver_sql(pragma).all())
        )

    def is_empty(self, *stores: str) -> bool:
        return not any(self.count(one, table) for one in stores for table in ("runs", "finished", "parts", "fences"))

    def record(self, run: RunHandle) -> RunRecord:
        return run._record()


async def echo(example: Any, session: Any = None) -> dict[str, str]:
    return await Lab.current.answer(example)
