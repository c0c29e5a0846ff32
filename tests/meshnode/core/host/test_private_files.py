"""Data directories and databases are owner-only, whatever the umask."""

import os
from contextlib import closing

import pytest

from meshnode.core.node_identity import load_identity
from meshnode.models.limits.spend_database import SpendDatabase
from meshnode.storage import open_runs


@pytest.fixture(autouse=True)
def permissive_umask():
    before = os.umask(0)
    yield
    os.umask(before)


def test_new_data_is_owner_only(tmp_path):
    load_identity(tmp_path / "data")
    with (
        closing(SpendDatabase(tmp_path / "data")) as spending,
        closing(open_runs(f"sqlite:///{tmp_path}/runs.db")) as database,
        closing(open_runs(f"file://{tmp_path}/runs")) as directory,
    ):
        spending.connection()
        for store in (database, directory):
            store.append_metric(store.create_run("qa").run_id, "score", 1.0)
        created = list(tmp_path.rglob("*"))
        assert {"runs.db-wal", "runs.db-shm", "spending.db-wal", "points.jsonl"} <= {path.name for path in created}
        assert [path for path in created if path.stat().st_mode & 0o077] == []


def test_a_database_shared_on_purpose_keeps_its_mode(tmp_path):
    (tmp_path / "runs.db").touch(0o660)
    with closing(open_runs(f"sqlite:///{tmp_path}/runs.db")) as store:
        store.create_run("qa")
    assert (tmp_path / "runs.db").stat().st_mode & 0o777 == 0o660
