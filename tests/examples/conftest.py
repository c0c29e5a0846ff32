from __future__ import annotations

import fcntl
import os
from pathlib import Path

import pytest

from examples import docstrings
from examples.docstrings import Example


@pytest.fixture(scope="session")
def written(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The dataset directory, generated from the running Python's standard library."""
    directory = tmp_path_factory.mktemp("docstrings") / "data"
    if "PYTEST_XDIST_WORKER" not in os.environ:
        docstrings.main(["--out", str(directory)])
        return directory
    # Parsing takes seconds, so the first xdist worker generates the dataset for all.
    shared = tmp_path_factory.getbasetemp().parent / "docstrings"
    with shared.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not shared.exists():
            docstrings.main(["--out", str(directory)])
            directory.rename(shared)
    return shared


@pytest.fixture(scope="session")
def real(written: Path) -> tuple[list[Example], list[Example]]:
    """The (train, dev) split of the generated dataset."""
    return docstrings.load(written)
