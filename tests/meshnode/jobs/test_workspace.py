"""Where a job's folder is, and who may remove it."""

import shutil

import pytest

from meshnode.jobs import workspace
from meshnode.jobs.workspace import Workspace, remove_leftovers


@pytest.fixture
def shared(tmp_path, monkeypatch):
    (folder := tmp_path / "shared").mkdir()
    monkeypatch.setattr(workspace, "SHARED_PARENT", folder)
    return folder


def created(link, seed=1):
    (one := Workspace(link)).create(seed)
    return one


def test_a_reuse_gets_the_same_private_folder_outside_the_nodes(tmp_path, shared):
    first = created(tmp_path / ".state/jobs/a")
    assert (first.root.parent, first.root.stat().st_mode & 0o777) == (shared, 0o700)
    assert (first.root / ".env").read_text() == ""
    assert len(str(temporary := first.temporary)) <= workspace.MAX_TEMPORARY_LENGTH
    first.remove()
    assert not temporary.exists()
    assert created(tmp_path / ".state/jobs/b").root == first.root
    remove_leftovers(tmp_path / ".state/jobs")
    assert not [*shared.iterdir(), *(tmp_path / ".state/jobs").iterdir()]


def test_a_name_that_is_taken_is_neither_used_nor_removed(tmp_path, shared):
    stale = created(tmp_path / ".one/a")
    temporary = stale.temporary
    shutil.rmtree(stale.root)
    other = created(tmp_path / ".two/b")
    remove_leftovers(tmp_path / ".one")
    third = created(tmp_path / ".one/c")
    assert sorted(shared.iterdir()) == [other.root, third.root]
    assert other.project.is_dir()
    other.remove()
    third.remove()
    shutil.rmtree(temporary, ignore_errors=True)


def test_an_earlier_releases_workspace_is_removed(tmp_path):
    (tmp_path / "jobs/a/project").mkdir(parents=True)
    (tmp_path / "meshnode-job-x").mkdir()
    (tmp_path / "jobs/a/tmp").symlink_to(tmp_path / "meshnode-job-x")
    remove_leftovers(tmp_path / "jobs")
    assert list(tmp_path.rglob("*")) == [tmp_path / "jobs"]
