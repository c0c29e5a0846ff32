"""Browser tests of ecosystems on the dashboard: role status and restart."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.acceptance.browser.dashboard import PATIENCE_MS, open_dashboard
from tests.e2e.conftest import Cluster

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = pytest.mark.xdist_group("ecosystems page")


def test_roles_are_shown_and_restarted_with_the_token(
    page: Page,
    complaints: list[str],
    cluster: Cluster,
) -> None:
    from playwright.sync_api import expect

    node = cluster.start("node-1", app="tests.meshnode.workers.ecosystems.app:app", arguments=("--page-edits",))
    open_dashboard(page, node)
    cache = page.locator("#role-rows tr", has_text="inference.cache")
    expect(page.locator("#role-rows tr")).to_have_count(5, timeout=PATIENCE_MS)
    expect(cache.locator("td").nth(2)).to_have_text("up", timeout=PATIENCE_MS)
    cluster.meshnode("call", "inference", '{"question": "why"}')
    expect(cache.locator("td").nth(3)).to_have_text("2")
    expect(cache.locator("td").nth(7)).to_have_text("0")
    cache.get_by_role("button").click()
    expect(page.locator("#restart-title")).to_have_text("Restart inference.cache on node-1?")
    page.fill("#restart-token", "a wrong one")
    page.keyboard.press("Enter")
    expect(page.locator("#restart-error")).to_have_text("Invalid token for this node.")
    page.fill("#restart-token", cluster.meshnode("dashboard", "--token").stdout.split()[-1])
    page.keyboard.press("Enter")
    expect(page.locator("#restart")).to_be_hidden()
    expect(cache.locator("td").nth(7)).to_have_text("1", timeout=PATIENCE_MS)
    expect(cache.locator("td").nth(2)).to_have_text("up", timeout=PATIENCE_MS)
    page.set_viewport_size({"width": 375, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth") == 375
    assert [one for one in complaints if "401" not in one] == []
