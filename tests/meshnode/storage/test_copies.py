"""The databases enforce the fences of detached runs."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sa

from meshnode.errors import StorageError
from meshnode.storage.copies import Delta, Part, fence_of
from meshnode.storage.runs import Finished, Point, new_run
from meshnode.storage.sql_copies import SqlCopies

CREATE = Delta(new_run("qa", "evaluation", {}, "r"), creates=True, parts=[Part(1, b"inputs")])
ROW = Delta(rows=[Finished(0, b"d", 1.0, False, b"row")], points=[Point("score", 1.0, 0, 0.0)])


@pytest.mark.parametrize("backend", ["sqlite", "postgres"])
def test_stale_missing_and_pruned_copies_reject_writes(
    backend: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    url = request.getfixturevalue(backend) if backend == "postgres" else f"sqlite:///{tmp_path}/runs.db"
    with closing(SqlCopies(url)) as store:
        assert store.prepare() == store.prepare()
        with pytest.raises(StorageError):
            store.write("r", fence_of(1), ROW)
        store.write("r", fence_of(2), CREATE)
        with pytest.raises(StorageError, match="newer owner"):
            store.write("r", fence_of(1, 9), ROW)
        assert not store.load_finished("r")
        for _ in range(2):
            store.write("r", fence_of(2), ROW)
        store.discard("r", fence_of(1))
        assert (store.read("r", "rows", -1).rows, store.load_history("r")) == (ROW.rows, ROW.points)
        store.delete_run("r")
        with pytest.raises(StorageError):
            store.write("r", fence_of(3), CREATE)


def test_a_takeover_aborts_the_open_transaction_of_a_frozen_owner(postgres: str) -> None:
    with closing(SqlCopies(postgres)) as old, closing(SqlCopies(postgres)) as new:
        old.prepare()
        old.write("r", fence_of(1), CREATE)
        takeovers = [fence_of(2)]

        @sa.event.listens_for(old._engine, "commit")
        def take_over_before_the_commit(connection: sa.Connection) -> None:
            if takeovers:
                connection.exec_driver_sql("SET LOCAL idle_in_transaction_session_timeout = 0")
                new.write("r", takeovers.pop(), Delta())

        with pytest.raises(StorageError, match="newer owner"):
            old.write("r", fence_of(1), ROW)
        assert not new.load_finished("r")


def test_a_takeover_leaves_the_same_run_in_another_schema_alone(postgres: str, other_postgres: str) -> None:
    with closing(SqlCopies(postgres)) as store, closing(SqlCopies(other_postgres)) as bystander:
        for one in (store, bystander):
            one.prepare()
            one.write("r", fence_of(1), CREATE)
        attempts = []

        @sa.event.listens_for(bystander._engine, "commit")
        def take_over_before_the_commit(connection: sa.Connection) -> None:
            attempts.append(connection)
            if len(attempts) == 1:
                connection.exec_driver_sql("SET LOCAL idle_in_transaction_session_timeout = 0")
                store.write("r", fence_of(2), Delta())

        bystander.write("r", fence_of(1), ROW)
        assert len(attempts) == 1
