"""Browser tests of viewing and editing variables on the dashboard."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

import meshnode
from tests.acceptance.browser.dashboard import PATIENCE_MS, open_dashboard, value_of
from tests.e2e.conftest import Cluster
from tests.support.redis_server import RedisServer

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

pytestmark = pytest.mark.xdist_group("variables page")

#: An `/events` update that follows a gap in the watch.
AFTER_A_GAP = """take({ changes: [...state.changes, {
  name: "temperature", what: "set", value: 0.9, writer: "script", wall_ms: Date.now(), version: 900, missed: [800, 899],
}] })"""


def test_a_dict_is_shown_and_edited_as_json(cluster, page, complaints):
    from playwright.sync_api import expect

    node = cluster.start("node-1", arguments=("--page-edits",))
    assert cluster.meshnode("vars", "register", "routes", "dict", '{"b": 1.0, "2": "<i>"}').returncode == 0
    open_dashboard(page, node)
    expect(value_of(page, "routes")).to_have_text('{"b":1.0,"2":"<i>"}')
    page.get_by_role("button", name="Edit routes").click()
    page.fill("#editor-value", '{\n"b": [true]\n}')
    page.fill("#editor-token", cluster.meshnode("dashboard", "--token").stdout.split()[-1])
    page.get_by_role("button", name="Set for all nodes").click()
    expect(value_of(page, "routes")).to_have_text('{"b":[true]}', timeout=PATIENCE_MS)
    assert cluster.meshnode("vars", "get", "routes").stdout == '{"b": [true]}\n'
    assert complaints == []


def test_variables_in_redis_are_shown_followed_and_edited(
    browser: Browser,
    own_redis: RedisServer,
    cluster: Cluster,
    page: Page,
    complaints: list[str],
) -> None:
    from playwright.sync_api import expect

    node = cluster.start("node-1", arguments=("--page-edits", "--variables", own_redis.url))
    with meshnode.variables_at(own_redis.url, writer="script") as variables:
        variables.register("temperature", float, 0.7, ge=0.0, le=2.0)
        open_dashboard(page, node)
        expect(value_of(page, "temperature")).to_have_text("0.7")
        variables.set("temperature", 0.25)
        expect(value_of(page, "temperature")).to_have_text("0.25", timeout=PATIENCE_MS)
        expect(page.locator("#lately")).to_contain_text("temperature is 0.25 (script)")

        page.get_by_role("button", name="Edit temperature").click()
        page.fill("#editor-value", "0.5")
        page.fill("#editor-token", cluster.meshnode("dashboard", "--token").stdout.split()[-1])
        page.get_by_role("button", name="Set for all nodes").click()
        expect(value_of(page, "temperature")).to_have_text("0.5", timeout=PATIENCE_MS)
        assert variables.get("temperature", consistency="linearizable") == 0.5

        # The dashboard keeps the last value during a Redis outage, then resumes updating.
        own_redis.kill()
        expect(value_of(page, "temperature")).to_have_text("0.5")
        own_redis.start()
        variables.set("temperature", 0.75, timeout_s=60)
        expect(value_of(page, "temperature")).to_have_text("0.75", timeout=PATIENCE_MS)

        expect(page.locator("#lately")).not_to_contain_text("missing")
        page.evaluate(AFTER_A_GAP)
        expect(page.locator("#lately .warn")).to_contain_text("some earlier changes are missing")
        variables.unregister("temperature")
        expect(page.locator("#variables tr", has_text="temperature")).to_have_count(0, timeout=PATIENCE_MS)
    assert complaints == []
