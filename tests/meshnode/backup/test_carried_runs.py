"""Which runs of the previous backup stay in the file."""

import pytest

from meshnode.backup.carried_runs import with_carried_runs
from meshnode.backup.records import End, Header, RunPage
from tests.meshnode.backup.backups import file_of

HEADER = Header("mesh", 0.0, "0.9.0", 1, b"", b"")


def pages_of(run_id, store="", fence=None):
    return [RunPage(run_id, b"", ("rows", -1), b"{}", fence, store=store), RunPage(run_id, b"", None, store=store)]


def replaced(tmp_path, earlier, pages=()):
    (tmp_path / "nightly").write_bytes(earlier)
    return list(with_carried_runs([HEADER, *pages, End(stores=["server"])], tmp_path / "nightly"))


@pytest.mark.parametrize(
    ("store", "fence", "stays"),
    [
        pytest.param("laptop", None, True, id="silent store"),
        pytest.param("laptop", 0, True, id="handed over to a silent store"),
        pytest.param("", None, True, id="unknown store of an earlier release"),
        pytest.param("server", None, False, id="pruned"),
        pytest.param("", 1, False, id="deleted from the records"),
    ],
)
def test_only_a_run_that_nobody_is_known_to_have_deleted_stays(tmp_path, store, fence, stays):
    pages = pages_of("run", store, fence)
    _, *carried, end = replaced(tmp_path, file_of(HEADER, *pages, End()))
    assert (carried, end.runs) == ((pages, 1) if stays else ([], 0))


@pytest.mark.parametrize("is_read_whole", [False, True])
def test_only_a_whole_new_copy_replaces_the_previous_one(tmp_path, is_read_whole):
    earlier = pages_of("run", "laptop")
    new = pages_of("run", "other")[: 2 if is_read_whole else 1]
    records = replaced(tmp_path, file_of(HEADER, *earlier, End()), new)
    assert records[1:-1] == (new if is_read_whole else new + earlier)


def test_a_damaged_file_supplies_what_is_intact(tmp_path):
    pages = pages_of("run", "laptop")
    assert replaced(tmp_path, file_of(HEADER, *pages, End())[:-1])[1:-1] == pages
    assert replaced(tmp_path, b"not a backup")[1:-1] == []
