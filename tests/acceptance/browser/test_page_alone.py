"""Browser tests of dashboard rendering with mocked node responses."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from tests.acceptance.browser.page_alone import OFFER, listed_run, member, node_status, push_update, show, variable

if TYPE_CHECKING:
    from playwright.sync_api import Page

ON_ALPHA = {"node_id": "alpha", "kind": "evaluation", "node_count": 1}


def test_long_value_is_truncated_and_expandable(
    page: Page,
    complaints: list[str],
) -> None:
    from playwright.sync_api import expect

    text = "\n".join(f"Line {number} of a prompt that goes on." for number in range(1700))[:65_536]
    change = {"name": "prompt", "what": "set", "value": text, "writer": "alpha", "wall_ms": 1, "version": 2}
    show(
        page, {"members": [member("alpha")], "variables": [variable("prompt", text)], "changes": [change]}, path="/mesh"
    )
    for selector in ("#variables .value", "#lately li"):
        shown = page.locator(selector)
        expect(shown).to_contain_text("Line 0 of a prompt")
        assert len(shown.inner_text()) < 300
        button = shown.get_by_role("button", name=f"all {len(text):,} characters")
        button.focus()
        page.keyboard.press("Enter")
        assert shown.locator(".whole").text_content() == text
        page.keyboard.press("Tab")
        expect(shown.locator(".whole")).to_be_focused()  # so that the keyboard scrolls it
        assert page.evaluate("document.documentElement.scrollHeight") < 4000
        shown.get_by_role("button", name="less").click()
        expect(shown.locator(".whole")).to_be_hidden()
    assert complaints == []


def test_dead_or_silent_node_is_not_shown_as_busy(
    page: Page,
    complaints: list[str],
) -> None:
    from playwright.sync_api import expect

    names = ("alpha", "gone", "mute")

    def mesh_status(at_s: float, *reporting: str, **states: str) -> dict[str, Any]:
        voters = {"voters": list(names)}
        links = {
            one: [[peer, "inference", at_s * 90, at_s * 900, 0.001] for peer in names if peer != one] for one in names
        }
        members = [member(name, states.get(name, "alive"), busy=5) for name in names]
        nodes = {f"node:{name}": node_status(name, at_s, links=links[name], busy=5, **voters) for name in reporting}
        return {"members": members, **nodes}

    def rings() -> list[str]:
        return page.locator("#mesh .node .work").evaluate_all("all => all.map(one => one.style.opacity)")

    show(page, mesh_status(1, *names), path="/mesh")
    push_update(page, mesh_status(2, *names))
    expect(page.locator("#mesh .link.busy")).to_have_count(3)
    assert rings() == ["1", "1", "1"]
    # Its peers' links to it stay up for a while.
    silence = {"node:gone": None, "node:mute": None}
    push_update(page, {**mesh_status(3, "alpha", gone="dead", mute="suspect"), **silence})
    expect(page.locator("#mesh .link")).to_have_count(0)
    assert rings() == ["1", "0", "0"]
    for name in ("gone", "mute"):
        agreed = page.locator("#raft-logs li", has_text=name)
        expect(agreed.locator(".behind")).to_have_text("?")
        assert agreed.locator("i").evaluate_all("all => all.map(one => one.getBoundingClientRect().width)") == [0, 0]
        expect(page.locator("#member-rows tr", has_text=name).locator("td.n").first).not_to_contain_text("5")
    assert complaints == []


def test_membership_history_survives_a_reload(
    page: Page,
    complaints: list[str],
) -> None:
    from playwright.sync_api import expect

    died = {"node_id": "gamma", "name": "gamma", "state": "dead", "before": "alive", "wall_ms": 1, "late": False}
    show(page, {"members": [member("alpha"), member("gamma", "dead")], "moves": [died]}, path="/mesh")
    expect(page.locator("#lately li")).to_contain_text("gamma is dead")
    expect(page.locator("#said")).to_be_empty()  # past events are not announced
    push_update(page, {"moves": [died, {**died, "state": "alive", "before": "dead", "wall_ms": 2}]})
    expect(page.locator("#said")).to_have_text("gamma is back")
    expect(page.locator("#lately li")).to_have_count(2)
    assert complaints == []


def test_model_key_hint_stays_visible_after_a_rejected_key(page: Page) -> None:
    from playwright.sync_api import expect

    show(page, {"members": [member("alpha")], "models": [OFFER]}, refusals={"/v1/chat/completions": 401})
    page.fill("#ask-key", "wrong")
    page.fill("#ask-question", "Why?")
    page.get_by_role("button", name="Ask", exact=True).click()
    expect(page.locator("#ask-error")).to_have_text("Invalid model key for this node.")
    expect(page.locator("#ask-form").get_by_text("meshnode models env")).to_be_visible()


def test_evaluation_links_to_its_run_if_stored(
    page: Page,
    complaints: list[str],
) -> None:
    from playwright.sync_api import expect

    done = {"state": "running", "done": 9, "total": 19, "failed": 0, "score": 50.0, "nodes": {"alpha": 9}, "rate": 1.0}
    runs = {"here": "alpha", "there": "beta", "gone": None, "unkept": None}
    evaluations = [{**done, "number": i, "program": name, "run": name} for i, name in enumerate(runs)]
    evaluations[-1]["run"] = None
    stored = [listed_run(name, node=node, standing="running") for name, node in runs.items() if node]
    sections = {"members": [member("alpha")], "evaluations": [{**ON_ALPHA, **one} for one in evaluations]}
    show(page, sections, {"/data/runs": stored})
    link = page.locator("#evaluations").get_by_role("link")
    expect(link).to_have_text(["here", "there"])
    assert [one.get_attribute("href") for one in link.all()] == ["/runs/here", "/runs/there?node=beta"]
    expect(page.locator("#evaluations li")).to_have_count(4)
    colors = page.locator("#evaluations b a").evaluate_all("all => all.map(one => getComputedStyle(one).color)")
    assert colors[0] == colors[1] != colors[2] == colors[3], "an entry without a run is styled as a link"
    assert complaints == []


#: Returns the x position of a character.
POSITION = """(element, sign) => {
  const walker = document.createTreeWalker(element, NodeFilter.SHOW_TEXT), range = document.createRange();
  while (walker.nextNode()) {
    const at = walker.currentNode.data.indexOf(sign);
    if (at < 0) continue;
    range.setStart(walker.currentNode, at);
    range.setEnd(walker.currentNode, at + 1);
    return range.getBoundingClientRect().left;
  }
}"""


def test_bidi_value_does_not_reorder_the_following_text(page: Page) -> None:
    page.set_viewport_size({"width": 2400, "height": 900})
    for value in ("abc \u202e def", "abc \u2069\u202e def", "abc \u2067 def", "\u05d0\u05d1"):
        change = {"name": "note", "what": "set", "value": value, "writer": "w", "wall_ms": 1, "version": 2}
        show(
            page,
            {"members": [member("alpha")], "variables": [variable("note", value)], "changes": [change]},
            path="/mesh",
        )
        event_text = page.locator("#lately li span").first
        assert (
            event_text.evaluate(POSITION, "(")
            < event_text.evaluate(POSITION, "w)")
            < event_text.evaluate(POSITION, ")")
        )


@pytest.mark.parametrize("width", [390, 1280])
def test_long_names_fit_the_graph_without_overlapping(page: Page, width: int) -> None:
    names = [f"{letter}-{'long-name-of-a-node-' * 3}"[:64] for letter in "abcdefg"]
    page.set_viewport_size({"width": width, "height": 900})
    for count in (2, 4, 7):
        show(page, {"members": [member(name) for name in names[:count]]}, path="/mesh")
        shown = page.locator("#member-rows .name").all()
        assert [one.get_attribute("title") for one in shown] == names[:count]
        diagram = page.locator("#mesh").bounding_box()
        labels = page.locator("#mesh .node text:nth-of-type(1)")
        assert any("…" in text for text in labels.all_text_contents()) or count == 2
        assert page.locator("#mesh .node title").all_text_contents() == names[:count]
        boxes = [one.bounding_box() for one in labels.all()]
        assert diagram
        for number, box in enumerate(boxes):
            assert box
            assert diagram["x"] <= box["x"]
            assert box["x"] + box["width"] <= diagram["x"] + diagram["width"]
            for other in boxes[:number]:
                assert other
                apart = abs(box["y"] - other["y"]) >= box["height"] * 0.8
                assert apart or box["x"] >= other["x"] + other["width"] or other["x"] >= box["x"] + box["width"]


def test_headings_and_origins_are_legible_on_a_phone(page: Page) -> None:
    from playwright.sync_api import expect

    page.set_viewport_size({"width": 390, "height": 800})
    spent = {"model": "small", "usd": 1.5, "calls": 1200, "unpriced_calls": 0}
    spent |= {"prompt_tokens": 9, "completion_tokens": 9}
    limit = {"for": "model", "name": "small", "requests_per_minute": 500}
    done = {"state": "done", "done": 1000, "total": 1000, "failed": 120, "score": 50.0, "nodes": {"a": 1, "b": 1}}
    evaluations = [{**done, "number": 1, "program": "judge", "run": None, "rate": 1.0}]
    sections = {
        "members": [member("alpha")],
        "models": [OFFER],
        "node:alpha": node_status("alpha", 1),
        "evaluations": [{**ON_ALPHA, **one} for one in evaluations],
    }
    show(page, sections, {"/models/spent": [spent], "/models/limits": {"limits": [limit], "waiting": {}}})
    expect(page.locator("#cost-rows tr")).to_have_count(1)
    headings = page.locator("#costs th:visible")
    at = {name: headings.get_by_text(name, exact=True).evaluate(POSITION, name[0]) for name in ("calls", "limit")}
    assert at["limit"] - at["calls"] > 36, "the headings overlap"
    origin = page.locator("#evaluations").get_by_text("from alpha")
    line = "one => one.getBoundingClientRect().height / parseFloat(getComputedStyle(one).lineHeight)"
    assert origin.evaluate(line) < 1.5
    assert page.evaluate("document.documentElement.scrollWidth") == 390


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"usd": 0, "unpriced_calls": 3}, "price unknown"),
        ({"usd": 0}, "price unknown"),  # older runs lack the count
        ({"usd": 0, "unpriced_calls": 0}, "$0"),
        ({"usd": 1.5, "unpriced_calls": 1}, "$1.50, and 1 call of unknown price"),
        ({"usd": 1.5, "unpriced_calls": 0}, "$1.50"),
        ({"usd": 1.5}, "$1.50"),
        ({"usd": 1.5, "lacks": ["host-b"]}, "at least $1.50"),
        ({"usd": 1.5, "lacks": ["host-b"], "unconfirmed_usd": 1.25}, "at least $1.50, plus $1.25 unconfirmed"),
    ],
)
def test_unknown_price_is_not_shown_as_zero(
    page: Page,
    complaints: list[str],
    fields: dict[str, object],
    said: str,
) -> None:
    from playwright.sync_api import expect

    spent = {**fields, "calls": 3, "prompt_tokens": 9, "completion_tokens": 9}
    about = {"run_id": "x", "program": "qa", "kind": "evaluation", "standing": "done", "created": 1, "metric": "exact"}
    statistics = {"score": 50.0, "done": 0, "failed": 0, "trials": [], "importance": [], "state_of_program": None}
    run = {**about, **statistics, "go_on": None, "by": None, "models": [], "summary": {"spent": spent}}
    scores = {"index": [], "score": [], "failed": []}
    show(page, {}, {"/data/runs/x": run, "/data/runs/x/scores": scores}, path="/runs/x")
    expect(page.locator("#about-figures div", has_text="spent").locator("dd")).to_have_text(said)
    assert complaints == []
