"""A release's jobs open whole from its store and from its backup, and that release never misreads today's store."""

import json
import shutil
import subprocess
import sys

import pytest
from click.testing import CliRunner

from meshnode.backup.restore import restore_backup, verify_backup
from meshnode.cli.runs.commands import unpack
from meshnode.core.host.saved_mesh import DIRECTORY_VARIABLE, load_saved_mesh
from tests.compatibility.jobs_store import SAVED_KEYS, content_of, host_in
from tests.compatibility.releases import RELEASES, code_of, copy_of, load_runs
from tests.meshnode.storage.chunked_runs import DATA, put
from tests.meshnode.storage.conftest import store as store
from tests.meshnode.storage.conftest import url as url

pytestmark = [pytest.mark.parametrize("release", RELEASES[RELEASES.index("131c1e1") :]), pytest.mark.slow]

#: Keeps a store open, and evaluates each line of its input.
EARLIER_NODE = """
import sys
from meshnode.errors import StorageError
from meshnode.storage.sql_copies import Delta, SqlCopies
store = SqlCopies(url := sys.argv[1])
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except StorageError:
        print("refused", flush=True)
"""


@pytest.fixture(params=["store", "backup"])
def folder(release, url, request, tmp_path, monkeypatch):
    folder = copy_of(release, "jobs", url, tmp_path)
    monkeypatch.setenv("MESHNODE_RUNS", url)
    if request.param == "backup":
        shutil.rmtree(folder / "data")
        with (folder / "backup").open("rb") as file:
            restore_backup(file, verify_backup(file), folder / "data", url)
    else:
        load_runs(folder, url)
    return folder


async def test_jobs_can_be_read_reused_and_resumed(folder, tmp_path):
    expected = json.loads((folder / "told.json").read_text())
    async with host_in(folder, tmp_path) as node:
        jobs = {name: await node.jobs.get(name) for name in expected}
        assert {name: await content_of(job) for name, job in jobs.items()} == expected
        await jobs["first"].delete()  # which holds the rows that the second one shares
        await node.detached.redundancy._sweep()
        third = await node.jobs.submit(["job.py", "more"], folder=tmp_path / "project", reuse="second")
        replay = (await third.wait()).replay
        assert (replay.replayed, replay.masked, replay.requested) == (3, 1, 0)
        lines = (await content_of(third))["log"].splitlines()
        printed = [line for line in lines if not line.startswith("[meshnode")]  # it warns of newer packages
        assert printed[0] == expected["second"]["log"].splitlines()[0]
        assert await content_of(jobs["second"]) == expected["second"]
        await jobs["kept"].resume()
        result = await jobs["kept"].wait()
        assert (expected["kept"]["exit_code"], result.exit_code, result.replay.recorded) == (1, 0, 3)


def test_saved_keys_are_read(release, tmp_path, monkeypatch):
    monkeypatch.setenv(DIRECTORY_VARIABLE, str(copy_of(release, "jobs", "sqlite", tmp_path)))
    assert load_saved_mesh().variables == SAVED_KEYS


def test_a_store_with_chunks_refuses_a_release_without_them_until_it_is_unpacked(release, store, url):
    command, pipe = [sys.executable, "-c", EARLIER_NODE, url], subprocess.PIPE
    with subprocess.Popen(command, cwd=code_of(release), stdin=pipe, stdout=pipe, text=True) as earlier:

        def outcomes():
            """Have the release take the run over, and open the store again to read it."""
            print("store.write('r', 0, Delta())", file=earlier.stdin)
            print("len(SqlCopies(url).load_finished('r')[0].outcome)", file=earlier.stdin, flush=True)
            return [earlier.stdout.readline().strip() for _ in range(2)]

        put(store, "r", DATA, may_chunk=False)
        assert outcomes() == ["None", str(len(DATA))]
        put(store, "r", DATA)
        assert outcomes() == (["refused", "refused"] if release == "131c1e1" else ["None", str(len(DATA))])
        assert CliRunner().invoke(unpack, ["--runs", url], catch_exceptions=False).exit_code == 0
        assert outcomes() == ["None", str(len(DATA))]
