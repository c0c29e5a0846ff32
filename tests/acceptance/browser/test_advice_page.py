"""Browser tests of controller decisions on the dashboard, including escaping of user-supplied names."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from meshnode.node.controllers.decision_log import Decision, DecisionLog
from tests.acceptance.browser.dashboard import PATIENCE_MS, open_dashboard
from tests.e2e.conftest import Cluster

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = pytest.mark.xdist_group("advice page")


def test_dashboard_shows_decisions_with_reasons_and_effects(
    page: Page,
    cluster: Cluster,
    complaints: list[str],
    tmp_path: Path,
) -> None:
    from playwright.sync_api import expect

    data = tmp_path / "data"
    data.mkdir()
    decision_log = DecisionLog(data)
    fields = {"at": time.time() - 90, "kind": "models", "figure": "models.best.spent", "was": 0.004, "expected": 0.001}
    for number, (model, state) in enumerate((("<b>large</b>", "kept"), ("tiny", "undone")), 1):
        decision = Decision(
            number=number, knob="models best", before="small", after=model, reason=f"{model} takes 1 s", state=state,
            measured=0.002, outcome="undone by an operator" if state == "undone" else "", **fields,
        )  # fmt: skip
        decision_log.write(decision)
    node = cluster.start("node-1", app=None, arguments=("--data-dir", str(data)))
    open_dashboard(page, node)
    rows = page.locator("#advice-rows tr")
    expect(rows).to_have_count(2, timeout=PATIENCE_MS)
    retained, undone = (rows.filter(has_text=f"node-1:{number}") for number in (1, 2))
    expect(retained).to_contain_text("small → <b>large</b>")
    expect(retained).to_contain_text("<b>large</b> takes 1 s")
    expect(retained).to_contain_text("models.best.spent: 0.004, 0.001 expected, 0.002 measured")
    expect(retained).to_contain_text(" min ago")
    expect(undone).to_contain_text("undone by an operator")
    assert complaints == []
