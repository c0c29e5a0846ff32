"""Browser tests of the dashboard's first page, and of chart axes, with mocked node responses."""

from __future__ import annotations

import pytest

from tests.acceptance.browser.page_alone import OFFER, listed_run, member, node_status, push_update, show

ALONE = {"members": [member("alpha")], "node:alpha": node_status("alpha", 1)}
JOB = {
    "run": "tuning", "name": "", "kind": "job", "program": "tune.py", "metric": "", "status": "running", "reason": "",
    "owner": "alpha", "by": "", "done": 40, "total": 0, "score": 61.5, "budget": 20, "spent_usd": 5, "progress": None,
    "copies": ["alpha"],
}  # fmt: skip


def headings(page):
    return page.locator("main h2:visible")


@pytest.mark.parametrize(
    ("path", "shown"), [("/", ["Nothing has run yet"]), ("/mesh", ["Mesh", "Consensus", "Members"])]
)
def test_empty_panels_are_hidden(page, complaints, path, shown):
    from playwright.sync_api import expect

    show(page, ALONE, path=path)
    expect(headings(page)).to_have_text(shown)
    assert complaints == []


def test_work_comes_before_models_and_budgets(page, complaints):
    from playwright.sync_api import expect

    runs = [
        listed_run("tuning", kind="job", standing="running"),
        listed_run("gepa", kind="job", score=80.0),
        listed_run("search", kind="optimisation", score=72.5, spent={"usd": 1.25, "unpriced_calls": 0}),
    ]
    budget = {"for": "user", "name": "alice", "budget_usd": 50, "budget_per": "day", "spent_usd": 10}
    responses = {
        "/data/runs": runs,
        "/models/spent?by=run": [{"run": "gepa", "usd": 3.5, "unpriced_calls": 0}],
        "/models/limits": {"limits": [budget], "waiting": {}},
    }
    show(page, {**ALONE, "models": [OFFER], "detached": [JOB]}, responses)
    expect(headings(page)).to_have_text(
        ["Queued and running", "Recent runs and jobs", "Models", "Spend and budgets", "Try a model"]
    )
    expect(page.locator("#detached li")).to_contain_text("score 61.50 · spent $5.00 · budget $20.00")
    expect(page.locator("#recent-rows tr")).to_contain_text(["done80.00$3.50", "done72.50$1.25"])
    expect(page.locator("#recent-rows tr")).to_have_count(2)
    assert page.get_by_label("Budget spent by user alice").evaluate("bar => bar.position") == 0.2
    page.set_viewport_size({"width": 375, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth") == 375
    assert complaints == []


def test_a_lost_quorum_is_reported_on_the_first_page(page):
    from playwright.sync_api import expect

    show(page, ALONE)
    expect(page.locator("#mesh-trouble")).to_be_hidden()
    status = node_status("alpha", 2, voters=["alpha", "beta"])
    push_update(page, {"members": [member("alpha"), member("beta", "dead")], "node:alpha": status})
    expect(page.locator("#mesh-trouble")).to_contain_text("Only 1 of 2 voters are up")
    expect(page.locator("#mesh-trouble")).to_contain_text("beta is down")


def test_charts_have_axes(page, complaints):
    from playwright.sync_api import expect

    show(page, ALONE, path="/mesh")
    push_update(page, {"node:alpha": node_status("alpha", 2)})
    labels = page.locator(".chart.inference svg").first.locator("text")
    expect(labels).to_have_text(["0", "50", "-3 min", "-2 min", "-1 min", "now"])

    common = {"program": "qa", "metric": "exact", "data": "abcdef", "examples": 10}
    runs = [listed_run(name, score=20.0 * cost, cost_usd=cost, **common) for cost, name in enumerate("ab", 1)]
    show(page, {}, {"/data/runs": runs}, path="/runs")
    expect(page.locator("#tradeoff-chart text")).to_contain_text(
        ["20", "40", "$0", "$2.00", "dollars per run", "score"]
    )
    assert complaints == []


def test_ended_work_leaves_the_first_panel_and_every_spend_row_has_a_name(page, complaints):
    from playwright.sync_api import expect

    interrupted = {"model": "", "usd": 0, "unconfirmed_usd": 2, "calls": 0, "unpriced_calls": 0}
    budget = {"for": "run", "name": "sweep-0123456789", "run_name": "grid", "budget_usd": 5, "budget_per": "ever"}
    responses = {"/models/spent": [interrupted], "/models/limits": {"limits": [budget], "waiting": {}}}
    attached = {"node_id": "alpha", "number": 1, "program": "qa", "run": "own", "state": "running"}
    show(page, {**ALONE, "detached": [JOB], "evaluations": [attached]}, responses)
    expect(page.locator("#cost-rows td:first-child")).to_have_text(["interrupted requests", "sweep grid"])
    expect(page.locator("#cost-rows tr").first).to_contain_text("$2.00 unconfirmed")
    expect(page.locator("#detached li")).to_have_count(2)
    push_update(page, {"detached": [JOB | {"status": "cancelled"}], "evaluations": [attached | {"state": "stopped"}]})
    expect(page.locator("#detached")).to_be_hidden()
    assert complaints == []
