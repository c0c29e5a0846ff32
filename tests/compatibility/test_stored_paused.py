"""A release's paused runs of every kind continue as they would in that release, and keep what they have paid for."""

import json

import pytest

from tests.compatibility.paused_store import finish, site_in
from tests.compatibility.releases import RELEASES, copy_of

pytestmark = [pytest.mark.parametrize("release", RELEASES[RELEASES.index("f6509c5") :]), pytest.mark.slow]


@pytest.mark.real_workers
async def test_each_kind_resumes_to_the_same_result_for_the_same_bill(release, tmp_path, monkeypatch):
    folder = copy_of(release, "paused", "sqlite", tmp_path)
    monkeypatch.setenv("MESHNODE_RUNS", f"sqlite:///{folder}/runs.db")
    expected = json.loads((folder / "told.json").read_text())
    async with site_in(folder, tmp_path / "scratch") as site:
        for kind, stored in expected.items():
            assert stored["paid"]["gpt"], kind
            assert await finish(site, kind, stored["run"]) == stored["outcome"], kind
            paid = site.paid(kind)
            assert paid == stored["paid_later"], kind
            if kind == "selection":  # its program runs are only in the memory of its nodes, in every release
                continue
            for model, prompts in paid.items():
                assert set(prompts).isdisjoint(stored["paid"][model]), kind
