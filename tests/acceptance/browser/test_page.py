"""Browser tests of the dashboard against real nodes, including live updates."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

import meshnode
from tests.acceptance.browser.dashboard import PATIENCE_MS, open_dashboard, value_of
from tests.e2e.conftest import Cluster, get
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

MANY_NODES = Path(__file__).with_name("many_nodes.js").read_text()

# These tests share one mesh and the last is destructive, so they run in order on one worker.
pytestmark = pytest.mark.xdist_group("page")


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory, browser: Browser) -> Iterator[Cluster]:
    """Three nodes with a variable. Depends on `browser` so that a skipped test starts no nodes."""
    mesh = Cluster(tmp_path_factory.mktemp("page"))
    try:
        mesh.environment["MESHNODE_GOSSIP_PROFILE"] = "local"
        mesh.start_many(3, "--page-edits")
        mesh.meshnode("vars", "register", "temperature", "float", "0.7", "--node", "node-1")
        yield mesh
    finally:
        mesh.close()


def row(page: Page, name: str) -> Any:
    return page.locator("#member-rows tr", has=page.locator("td.name", has_text=name))


def test_dashboard_fits_a_phone_and_supports_the_keyboard(mesh: Cluster, page: Page, complaints: list[str]) -> None:
    from playwright.sync_api import expect

    page.set_viewport_size({"width": 375, "height": 800})
    page.emulate_media(reduced_motion="reduce", color_scheme="dark")
    open_dashboard(page, mesh.nodes[0])
    expect(page.locator("#mesh .node")).to_have_count(3, timeout=PATIENCE_MS)
    assert page.evaluate("document.documentElement.scrollWidth") == 375
    page.locator("#mesh .node[tabindex='0']").focus()
    page.keyboard.press("ArrowRight")
    page.keyboard.press("Enter")
    expect(page.locator("#details-title")).to_contain_text("node-2")
    page.keyboard.press("Escape")
    expect(page.locator("#details")).to_be_hidden()
    operable = page.locator("button, input, select, [role=button], [role=img], svg[role]")
    has_name = "one.textContent.trim() || one.ariaLabel || one.labels?.length"
    assert operable.evaluate_all(f"all => all.filter(one => !({has_name})).map(one => one.outerHTML)") == []
    assert page.evaluate("document.getAnimations().length") == 0  # reduced motion is respected
    assert complaints == []


def test_a_hundred_nodes_are_drawn(mesh: Cluster, page: Page, complaints: list[str]) -> None:
    page.emulate_media(reduced_motion="no-preference")
    open_dashboard(page, mesh.nodes[0])
    frames = sorted(page.evaluate(MANY_NODES, 100))
    print(f"100 nodes: a frame takes {frames[60]:.1f} ms (median), {frames[114]:.1f} ms (95th percentile)")
    assert page.locator("#mesh .node").count() >= 100
    assert 200 < page.locator("#mesh .link").count() <= 400
    assert complaints == []


def test_a_variable_is_edited_with_the_token_only(mesh: Cluster, page: Page) -> None:
    from playwright.sync_api import expect

    token = mesh.meshnode("dashboard", "--token", "--node", "node-2").stdout.split()[-1]
    open_dashboard(page, mesh.nodes[1])
    page.get_by_role("button", name="Edit temperature").click()
    page.fill("#editor-value", "0.5")
    page.fill("#editor-token", "wrong")
    page.get_by_role("button", name="Set for all nodes").click()
    expect(page.locator("#editor-error")).to_contain_text("Invalid token for this node", timeout=PATIENCE_MS)
    page.fill("#editor-token", token)
    page.get_by_role("button", name="Set for all nodes").click()
    expect(page.locator("#editor")).not_to_be_visible(timeout=PATIENCE_MS)
    expect(value_of(page, "temperature")).to_have_text("0.5", timeout=PATIENCE_MS)
    assert token not in page.content()


def test_editing_a_string_preserves_line_endings(mesh: Cluster, page: Page) -> None:
    from playwright.sync_api import expect

    first = mesh.nodes[0]
    texts = {"prompt": "You are a judge.\n\n1. Read.", "note": "one\r\ntwo"}
    for name, text in texts.items():
        mesh.meshnode("vars", "register", name, "str", text, "--node", "node-1")
    token = mesh.meshnode("dashboard", "--token", "--node", "node-1").stdout.split()[-1]
    open_dashboard(page, first)

    def edit(name: str, more: str) -> None:
        page.get_by_role("button", name=f"Edit {name}").click()
        page.locator("#editor-value").press("ControlOrMeta+End")
        page.keyboard.insert_text(more)
        if page.locator("#editor-token").is_visible():
            page.fill("#editor-token", token)
        page.get_by_role("button", name="Set for all nodes").click()
        expect(page.locator("#editor")).not_to_be_visible(timeout=PATIENCE_MS)

    def described(name: str) -> Any:
        return get(first.http, f"/variables/{name}")

    versions = {name: described(name)["version"] for name in texts}
    for name, text in texts.items():
        edit(name, "")
        assert (described(name)["value"], described(name)["version"]) == (text, versions[name]), "it was not changed"
    edit("prompt", "\n2. Judge.")
    assert described("prompt")["value"] == "You are a judge.\n\n1. Read.\n2. Judge."
    edit("note", "\nthree")
    assert described("note")["value"] == "one\r\ntwo\r\nthree"


def test_dashboard_updates_without_a_reload(mesh: Cluster, page: Page, complaints: list[str]) -> None:
    from playwright.sync_api import expect

    open_dashboard(page, mesh.nodes[0])
    page.evaluate("window.loaded = true")
    expect(page.locator("#member-rows tr")).to_have_count(3, timeout=PATIENCE_MS)

    mesh.start("node-4", mesh.nodes[0].seed)
    expect(row(page, "node-4")).to_contain_text("alive", timeout=PATIENCE_MS)
    expect(page.locator("#lately")).to_contain_text("node-4 joined")
    # The dashboard shows statistics of every node, not only the one that serves it.
    for node in mesh.nodes:
        expect(row(page, node.ready["name"])).to_contain_text("MB", timeout=PATIENCE_MS)
        expect(row(page, node.ready["name"])).to_contain_text(meshnode.__version__)

    mesh.meshnode("vars", "set", "temperature", "0.25", "--node", "node-4")
    expect(value_of(page, "temperature")).to_have_text("0.25", timeout=PATIENCE_MS)
    expect(page.locator("#lately")).to_contain_text("temperature is 0.25 (node-4)")

    examples = mesh.folder / "train.jsonl"
    examples.write_text("".join(f'{{"text": "word{i}", "answer": "{i}drow"}}\n' for i in range(8)))

    def validators() -> int:
        return sum(one["state"] == "alive" and one["slots"] > 0 for one in mesh.members(mesh.nodes[1]))

    wait_until(lambda: validators() == 4, "node-2 to know the slots of all nodes")
    mesh.meshnode("demos", "select", "slow_reverse", str(examples), "-k", "1", "--node", "node-2")
    overview = page.context.browser.new_page()
    open_dashboard(overview, mesh.nodes[0], "/")
    decided = overview.locator("#rounds .round", has_text="reverse")
    expect(decided.locator(".pill")).to_have_text("decided by the mesh", timeout=PATIENCE_MS)
    expect(decided.locator(".certificate")).to_contain_text("of 4 signed in iteration", timeout=PATIENCE_MS)
    expect(decided).not_to_contain_text("best score")
    expect(decided.locator(".validators .signed")).not_to_have_count(0)
    overview.close()

    with meshnode.connect(mesh.nodes[0].seed) as client, client.session(ttl_s=60) as session:
        session.variables.register("attempt", int, 1)
        expect(page.locator("#sessions li")).to_contain_text("variables: attempt", timeout=PATIENCE_MS)
    expect(page.locator("#sessions li")).to_have_count(0, timeout=PATIENCE_MS)

    assert page.evaluate("window.loaded")

    # The newest node is not a voter, so its dashboard survives when the leader is killed.
    open_dashboard(page, mesh.nodes[-1])
    page.evaluate("window.loaded = true")
    leader = page.locator("#raft-figures dd").first
    expect(leader).to_have_text(re.compile("^node-[123]$"), timeout=PATIENCE_MS)
    expect(page.locator("#raft-state")).to_have_text("3 of 3 voters up", timeout=PATIENCE_MS)
    old = leader.inner_text()
    next(node for node in mesh.nodes if node.ready["name"] == old).kill()
    expect(row(page, old)).to_contain_text("dead", timeout=PATIENCE_MS)
    expect(page.locator("#lately")).to_contain_text(f"{old} is dead")
    expect(leader).to_have_text(re.compile(f"^(?!{old})node-[123]$"), timeout=PATIENCE_MS)
    expect(page.locator("#lately")).to_contain_text(f"{leader.inner_text()} is the leader", timeout=PATIENCE_MS)
    expect(page.locator("#mesh .node.leader")).to_have_count(1, timeout=PATIENCE_MS)
    assert page.evaluate("window.loaded")
    assert complaints == []
