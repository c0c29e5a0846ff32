"""Every reader of stored rows loads a bounded page at a time, and reads each row about once."""

import re
from pathlib import Path

import msgspec
import pytest

from meshnode.storage import remote
from meshnode.storage import runs as store_protocol
from meshnode.storage.runs import Finished, load_page
from meshnode.storage.trial_rows import TrialRows

LARGE = 100_000
#: Small rows first, so that a page size guessed from them would be far too large.
ROWS = [Finished(index, b"d", 0.5, False, b"x" * (10 if index < 80 else LARGE)) for index in range(110)]


def bytes_read():
    return int(re.search(r"rchar: (\d+)", Path("/proc/self/io").read_text())[1])


@pytest.fixture
def stored(runs, monkeypatch):
    monkeypatch.setattr(store_protocol, "PAGE_BYTES", 3 * LARGE)
    runs.create_run("qa", run_id="r")
    for trial in (0, 1):
        TrialRows("r", trial).add(runs, ROWS)
    return runs


def test_a_page_ends_at_its_size_or_last_index(stored):
    assert load_page(stored, "r", -1) == ROWS[:83]
    assert load_page(stored, "r", 82, 84) == ROWS[83:85]
    assert load_page(stored, "r", 5, only=[1, 7, 90, 95, 200, 96, 100]) == [ROWS[at] for at in (7, 90, 95, 96)]
    assert load_page(stored, "r", 109, 500) == []


@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="needs Linux's count of bytes read")
@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("is_selected", [False, True])
@pytest.mark.sweep
def test_a_trial_is_read_about_once(stored, reopen, is_remote, is_selected):
    def fetch(params):  # like a node, it opens the store for each query
        return msgspec.json.encode(remote.read_records(reopen(), stored.load_run("r"), params))

    reader, trial = remote.RemoteRuns(fetch) if is_remote else reopen(), TrialRows("r")
    assert load_page(reader, "r", -1, 0)  # indexes a file, and imports what is needed
    before = bytes_read()
    assert list(trial.select(reader, range(200)) if is_selected else trial.rows(reader)) == ROWS
    assert bytes_read() - before < 1.7 * 30 * LARGE  # files hold base64


def test_selected_rows_come_in_the_given_order(stored):
    assert list(TrialRows("r", 1).select(stored, [109, 3, 500, 90, 3])) == [ROWS[at] for at in (109, 3, 90, 3)]


def test_a_store_without_pages_is_still_read(stored):
    class UsersStore:
        load_finished, load_rows = stored.load_finished, stored.load_rows

    assert list(TrialRows("r").rows(UsersStore())) == ROWS
    assert list(TrialRows("r").select(UsersStore(), [1, 100])) == [ROWS[1], ROWS[100]]


def test_a_run_replaced_by_another_process_is_indexed_again(tmp_path):
    from meshnode.storage.files import FileRuns

    for name, rows in {"a": ROWS[:3], "b": ROWS[20:60]}.items():
        FileRuns(tmp_path).create_run("qa", run_id=name)
        FileRuns(tmp_path).add_finished(name, rows)
    assert FileRuns(tmp_path).load_finished("a") == ROWS[:3]
    (tmp_path / "a/finished.jsonl").write_bytes((tmp_path / "b/finished.jsonl").read_bytes())
    assert FileRuns(tmp_path).load_finished("a") == ROWS[20:60]
