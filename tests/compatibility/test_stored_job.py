"""The responses that a release recorded still replay, to the same callers."""

import re
import shutil

import pytest

from tests.compatibility.write_job import PROJECT, run_job


@pytest.mark.parametrize("release", ["7b1e5c0", "f6509c5"])
async def test_a_stored_job_replays_whole(release, tmp_path, monkeypatch):
    store = shutil.copy(PROJECT.with_name(f"{release}.db"), tmp_path)
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{store}")
    result, output = await run_job(reuse="stored")
    assert (result.replay.replayed, result.replay.requested) == (5, 0)
    output = re.sub(r"\A\[meshnode: warning: this attempt has .*\n", "", output)  # packages are newer than then
    assert output.startswith(PROJECT.with_name(f"{release}.txt").read_text())
