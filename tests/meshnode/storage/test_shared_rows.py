"""Runs that share rows read the same as if they had copied them, whichever of them are deleted."""

from __future__ import annotations

import random
from contextlib import closing

import pytest
import sqlalchemy as sa
from msgspec.structs import replace

from meshnode.storage.copies import Delta
from meshnode.storage.runs import MAX_INDEX, REUSED_ROWS, Finished, load_page, new_run
from meshnode.storage.sql_copies import SqlCopies

pytestmark = pytest.mark.slow


def pages(store: SqlCopies, run_id: str) -> list[Finished]:
    rows = []
    while page := load_page(store, run_id, rows[-1].index if rows else -1):
        rows += page
    return rows


@pytest.mark.parametrize("backend", ["sqlite", "postgres"])
def test_any_order_of_reuses_additions_and_deletions(backend, request, tmp_path) -> None:
    url = request.getfixturevalue(backend) if backend == "postgres" else f"sqlite:///{tmp_path}/runs.db"
    rng, expected = random.Random(1), {}
    with closing(SqlCopies(url)) as store:
        store.prepare()
        store.enable_chunks()
        for step in range(40):
            run, rows = new_run("job.py", "job", {}, f"run-{step}"), []
            store.write(run.run_id, 0, Delta(run, creates=True))
            if expected:
                source = rng.choice(sorted(expected))
                last = store.share_rows(run.run_id, source, MAX_INDEX)
                store.write(run.run_id, 0, Delta(replace(run, settings={REUSED_ROWS: last + 1})))
                rows = [replace(row, is_reused=True) for row in expected[source] if not row.failed]
                store.write(run.run_id, 0, Delta(rows=rows))  # as a backfill does
            expected[run.run_id] = rows
            grown = rng.choice(sorted(expected))
            first = expected[grown][-1].index + 1 if expected[grown] else 0
            added = [
                Finished(first + at, b"d", 0.0, rng.random() < 0.3, b"%d %d" % (step, at) * 50**at) for at in range(3)
            ]
            store.write(grown, 0, Delta(rows=added))
            expected[grown] += added
            if len(expected) > 4:
                store.delete_run(gone := rng.choice(sorted(expected)))
                del expected[gone]
            for run_id, rows in expected.items():
                assert pages(store, run_id) == rows
        for run_id, rows in expected.items():
            assert store.load_rows(run_id, range(200)) == rows
            assert store.load_finished(run_id, after=1, limit=4) == [row for row in rows if row.index > 1][:4]
            assert [one.index for one in store.load_scores(run_id)] == [row.index for row in rows]
        with store._engine.connect() as connection:
            outcomes = [bytes(one) for one in connection.scalars(sa.text("SELECT outcome FROM meshnode_finished"))]
    assert len(outcomes) == len(set(outcomes)) > 10
