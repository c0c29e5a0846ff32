"""Runs that share rows read the same as if they had copied them, whichever of them are deleted."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

import pytest
import sqlalchemy as sa
from msgspec.structs import replace

from meshnode.storage.copies import Delta
from meshnode.storage.runs import MAX_INDEX, REUSED_ROWS, Finished, load_page, new_run
from meshnode.storage.sql_copies import SqlCopies


class Model:
    """A store, and the rows that each of its runs would have if reuse copied them."""

    def __init__(self, store: SqlCopies) -> None:
        self.store = store
        self.expected: dict[str, list[Finished]] = {}

    def create(self, run_id: str, source: str | None = None, limit: int = MAX_INDEX) -> None:
        run, rows = new_run("job.py", "job", {}, run_id), []
        self.store.write(run_id, 0, Delta(run, creates=True))
        if source is not None:
            last = self.store.share_rows(run_id, source, limit)
            self.store.write(run_id, 0, Delta(replace(run, settings={REUSED_ROWS: last + 1})))
            rows = [replace(row, is_reused=True) for row in self.expected[source] if not row.failed]
            rows = [row for row in rows if row.index <= limit]
            self.store.write(run_id, 0, Delta(rows=rows))  # as a backfill does
        self.expected[run_id] = rows

    def add(self, run_id: str, outcome: bytes, *, failed: bool = False) -> None:
        rows = self.expected[run_id]
        rows.append(Finished(rows[-1].index + 1 if rows else 0, b"d", 0.0, failed, outcome))
        self.store.write(run_id, 0, Delta(rows=rows[-1:]))

    def delete(self, run_id: str) -> None:
        self.store.delete_run(run_id)
        del self.expected[run_id]

    def check(self) -> None:
        for run_id, expected in self.expected.items():
            rows = []
            while page := load_page(self.store, run_id, rows[-1].index if rows else -1):
                rows += page
            assert rows == expected, run_id


@pytest.fixture(params=["sqlite", "postgres"])
def model(request, tmp_path) -> Iterator[Model]:
    url = request.getfixturevalue("postgres") if request.param == "postgres" else f"sqlite:///{tmp_path}/runs.db"
    with closing(SqlCopies(url)) as store:
        store.prepare()
        store.enable_chunks()
        yield Model(store)


def test_a_run_keeps_the_rows_of_one_deleted_run_when_it_takes_over_those_of_another(model) -> None:
    for run_id, source in (("first", None), ("second", "first")):
        model.create(run_id, source)
        model.add(run_id, run_id.encode())
    model.create("early", "second")
    model.add("second", b"more")
    model.create("late", "second")
    for run_id in ("second", "first", "late"):  # "late" takes the rows of "second", and "early" those of the others
        model.delete(run_id)
        model.check()
    assert [row.outcome for row in model.expected["early"]] == [b"first", b"second"]


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "restores"), [(1, False), (2, True)])
def test_any_order_of_reuses_additions_and_deletions(model, seed, restores) -> None:
    rng, store, expected = random.Random(seed), model.store, model.expected
    for step in range(40):
        source = rng.choice(sorted(expected)) if expected else None
        limit = MAX_INDEX if rng.random() < 0.8 else rng.randrange(step + 1)  # as when another copy lags
        model.create(f"{rng.getrandbits(32):x}", source, limit)
        grown = rng.choice(sorted(expected))
        for at in range(3):
            model.add(grown, b"%d %d" % (step, at) * 50**at, failed=rng.random() < 0.3)
        if restores:  # which stores a run's shared rows under its own id too
            store.add_finished(restored := rng.choice(sorted(expected)), expected[restored])
        if len(expected) > 4:
            model.delete(rng.choice(sorted(expected)))
        model.check()
    for run_id, rows in expected.items():
        assert store.load_rows(run_id, range(200)) == rows
        assert store.load_finished(run_id, after=1, limit=4) == [row for row in rows if row.index > 1][:4]
        assert [one.index for one in store.load_scores(run_id)] == [row.index for row in rows]
    with store._engine.connect() as connection:
        outcomes = [bytes(one) for one in connection.scalars(sa.text("SELECT outcome FROM meshnode_finished"))]
    assert len(set(outcomes)) > 10
    assert restores or len(outcomes) == len(set(outcomes))


@pytest.mark.slow
@pytest.mark.parametrize("action", ["read", "reuse", "delete"])
def test_another_node_may_delete_the_holder_after_any_statement(postgres, action) -> None:
    other_url = f"{postgres}&application_name=other"  # for an engine of its own
    with closing(SqlCopies(postgres)) as store, closing(SqlCopies(other_url)) as other, ThreadPoolExecutor(1) as pool:
        store.prepare()
        countdown, deletions = -1, []

        @sa.event.listens_for(store._engine, "after_cursor_execute")
        def interrupt(*_) -> None:
            nonlocal countdown
            countdown -= 1
            if countdown == 0:
                deletions.append(pool.submit(other.delete_run, holder))
                wait(deletions, timeout=0.1)  # it may be waiting for a lock

        for position in itertools.count(1):
            model, (holder, user, last, new) = Model(store), (f"{position}{name}" for name in "abcd")
            for source, run_id in itertools.pairwise([None, holder, user, last]):
                model.create(run_id, source)
                model.add(run_id, run_id.encode())
            del model.expected[holder]
            countdown = position
            if action == "read":
                assert store.load_finished(user) == model.expected[user]
            elif action == "reuse":
                model.create(new, last)
            else:
                model.delete(user)
            if countdown > 0:
                break
            deletions.pop().result()
            model.check()
        assert position > 3
