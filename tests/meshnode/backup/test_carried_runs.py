"""Which runs of the previous backup stay in the file."""

from contextlib import closing

import pytest

from meshnode.backup.carried_runs import with_carried_runs
from meshnode.backup.records import End, Header, RunPage
from meshnode.errors import InvalidInput
from meshnode.storage import open_runs
from tests.meshnode.backup.backups import file_of, fill, take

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


def test_a_damaged_backup_or_another_file_is_not_replaced(tmp_path):
    for earlier in (file_of(HEADER, *pages_of("run", "laptop"), End())[:-1], b"notes"):
        with pytest.raises(InvalidInput, match="nightly was not replaced"):
            replaced(tmp_path, earlier)


@pytest.mark.parametrize("store", ["sqlite:///runs/runs.db", "file://runs"])
@pytest.mark.parametrize("event", ["pruned", "store lost", "read from a clone"])
async def test_only_its_own_store_can_show_that_a_run_was_deleted(nodes, tmp_path, monkeypatch, store, event):
    folder = tmp_path / "runs"
    folder.mkdir()
    url = store.replace("runs", str(folder), 1)
    monkeypatch.setenv("MESHNODE_RUNS", url)
    node = await nodes.start("a", data_dir=tmp_path / "a")
    with closing(open_runs(url)) as runs:
        fill(runs, "attached", node.mesh_id, rows=3)
        (tmp_path / "nightly").write_bytes(file_of(*await take(node)))
        runs.delete_run("attached")
    if event == "store lost":
        monkeypatch.setenv("MESHNODE_RUNS", url + "-new")
    if event == "read from a clone":  # which has the store's id, but has never had the run
        clone = await nodes.start("clone", data_dir=tmp_path / "clone")
        await nodes.running.pop("a").leave()
        node = clone
    *_, end = with_carried_runs(await take(node), tmp_path / "nightly")
    assert end.runs == (0 if event == "pruned" else 1)
