"""Fixtures for each available run store backend, and for the copies of detached runs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from meshnode.storage import Runs, open_runs
from meshnode.storage.sql_copies import SqlCopies

Open = Callable[[], Runs]


@pytest.fixture(params=["sqlite", "files", "postgres"])
def reopen(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Open]:
    """A factory that reopens the same store, as another process would. Closes all of them on teardown."""
    if request.param == "postgres":
        url = request.getfixturevalue("postgres")
    else:
        url = {"sqlite": f"sqlite:///{tmp_path}/runs.db", "files": f"file://{tmp_path}/runs"}[request.param]
    opened: list[Runs] = []

    def again() -> Runs:
        opened.append(open_runs(url))
        return opened[-1]

    yield again
    for runs in opened:
        runs.close()


@pytest.fixture
def runs(reopen: Open) -> Runs:
    return reopen()


@pytest.fixture(params=["sqlite", "postgres"])
def url(request, tmp_path):
    return request.getfixturevalue("postgres") if request.param == "postgres" else f"sqlite:///{tmp_path}/runs.db"


@pytest.fixture
def store(url):
    with closing(SqlCopies(url)) as store:
        store.prepare()
        yield store
