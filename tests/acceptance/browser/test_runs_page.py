"""Browser tests of stored runs: row list, search, row details and comparison."""

import hashlib
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import msgspec
import pytest
from msgspec.structs import replace

import meshnode
from meshnode.core.serialization import pack
from meshnode.evaluation.results import Row
from meshnode.evaluation.scheduler.messages import TaskError
from meshnode.evaluation.stored_row import to_finished
from meshnode.storage import open_runs
from meshnode.storage.run_owner import OWNER_KEY
from meshnode.storage.runs import Finished
from tests.acceptance.browser.dashboard import visit
from tests.acceptance.browser.distracted_app import app as distracted_app
from tests.acceptance.browser.held_dictionary import HeldDictionary
from tests.compatibility.releases import HERE
from tests.e2e.conftest import Cluster
from tests.meshnode.optimization.reflective.app import app
from tests.meshnode.optimization.reflective.model import words
from tests.support.selection_summary import SUMMARY
from tests.support.waiting import wait_until

ROWS = 20_000
MARKUP = "<img src=x onerror=alert(1)>"

pytestmark = pytest.mark.xdist_group("runs page")


def store_run(store, name, *, right, state):
    """Store an evaluation of ROWS rows, in which the first `right` of every hundred are correct."""
    run = store.create_run("qa", settings={"metric": "exact"}, run_id=name)
    store.checkpoint(name, 0, msgspec.json.encode(state))
    rows, total = [], 0
    for index in range(ROWS):
        example = pack({"question": f"what is {index}?", "answer": str(index)})
        score = float(index % 100 < right)
        error = TaskError("ValueError", "no answer", "Traceback: here") if index == 77 else None
        answer = MARKUP if index == 5 else str(index) if score else "no idea"
        row = Row(index, 0.0 if error else score, None if error else {"answer": answer}, error, "node-1")
        total += row.score
        rows.append(to_finished(replace(row, example=example, seconds=0.5), hashlib.sha256(example).digest()[:16]))
    store.add_finished(name, rows)
    summary = {"score": round(100 * total / ROWS, 2), "examples": ROWS, "failed": 1, "seconds": 2.0}
    store.end_run(name, "done", summary)
    return run


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("runs-page")


@pytest.fixture(scope="module")
def address(folder, browser):
    url = f"sqlite:///{folder}/runs.db"
    shutil.copy(HERE / "stored" / "07a5279" / "runs.db", folder)  # with an optimization of that release
    store = open_runs(url)
    store_run(store, "first", right=60, state={"instructions": "Answer."})
    store_run(store, "second", right=70, state={"instructions": "Answer with a number."})
    for name, program, metric, example in (
        ("judged", "judge", "f1", {"question": "what is 1?", "answer": "1"}),
        ("judged-again", "judge", "f1", {"question": "what is 1?", "answer": "1"}),
        ("other-data", "judge", "f1", {"question": "why?", "answer": "so"}),
    ):
        store.create_run(program, settings={"metric": metric}, run_id=name)
        held = pack(example)
        row = Row(0, 0.0, {"answer": "2"}, None, "node-1")
        store.add_finished(name, [to_finished(replace(row, example=held), hashlib.sha256(held).digest()[:16])])
        store.end_run(name, "done", {"score": 0.0, "examples": 1, "failed": 0, "seconds": 1.0})
    # The row format of 07a5279, without example or duration.
    store.create_run("old", run_id="old")
    outcome = msgspec.msgpack.encode([pack({"answer": "forty-two"}), "node-9", None])
    store.add_finished("old", [Finished(0, b"d", 1.0, False, outcome)])
    by = store.create_run("killed", run_id="killed").summary[OWNER_KEY]
    store.end_run("killed", "running", {OWNER_KEY: {**by, "started": "before"}})  # simulate PID reuse
    store.close()
    cluster = Cluster(folder)
    try:
        cluster.environment["MESHNODE_RUNS"] = url
        yield f"http://{cluster.start('node-1').http}"
    finally:
        cluster.close()


def rows(page):
    return page.locator("#grid .one")


def test_rows_are_found_opened_and_read_as_text(address, page, complaints):
    from playwright.sync_api import expect

    visit(page, f"{address}/runs")
    page.get_by_role("link", name="qa").first.click()
    expect(page.locator("#about-figures")).to_contain_text("70.0")
    expect(rows(page).first).to_contain_text("what is 0?")
    assert rows(page).count() < 60  # of 20,000: only visible rows are rendered
    page.get_by_label("failed only").check()
    expect(rows(page)).to_have_count(1)
    expect(rows(page)).to_contain_text("ValueError: no answer")
    page.get_by_label("failed only").uncheck()
    page.get_by_label("Search all rows").fill("ONERROR")
    expect(rows(page).first).to_contain_text("what is 5?")  # the previous filter also left one row
    expect(rows(page)).to_have_count(1)
    rows(page).click()
    expect(page.locator("#row-parts")).to_contain_text(MARKUP)
    assert page.locator("#row-parts img").count() == 0
    page.keyboard.press("Escape")
    page.get_by_label("Search all rows").fill("")
    page.get_by_label("Order").select_option("worst")
    expect(rows(page).first).to_contain_text("what is 70?")
    page.get_by_role("listbox").press("End")
    expect(page.locator(".one[aria-selected=true]")).to_contain_text(f"what is {ROWS - 31}?")
    page.get_by_role("button", name="examples with score 1").click()
    expect(page.locator("#rows-count")).to_have_text("14,000 of 20,000")
    assert complaints == []


def test_interrupted_run_shows_how_to_resume(address, page, complaints):
    from playwright.sync_api import expect

    visit(page, f"{address}/runs")
    expect(page.get_by_role("row").filter(has_text="killed")).to_contain_text("interrupted")
    page.get_by_role("link", name="killed").click()
    expect(page.locator("#about-state")).to_have_text("interrupted")
    expect(page.locator("#about-go-on")).to_contain_text("--resume killed")
    assert complaints == []


def test_comparison_reports_a_significant_difference(address, page, complaints):
    from playwright.sync_api import expect

    visit(page, f"{address}/runs")
    compare = page.get_by_role("button", name="Compare two")
    color = "one => getComputedStyle(one).backgroundColor"
    disabled = compare.evaluate(color)
    for name, hint in (("old", "Tick two runs"), ("first", "Tick one more"), ("second", "")):
        expect(page.locator("#compare-how")).to_contain_text(hint)
        page.get_by_label(f"Compare {name}", exact=True).check()
    expect(page.locator("#compare-how")).to_have_text("3 are ticked: untick 1.")
    expect(compare).to_be_disabled()
    # Rows hidden by a search stay selected.
    page.fill("#find-run", "second")
    page.fill("#find-run", "")
    expect(page.get_by_label("Compare old")).to_be_checked()
    page.get_by_label("Compare old").uncheck()
    expect(page.locator("#compare-how")).to_be_empty()
    assert compare.evaluate(color) != disabled
    compare.click()
    expect(page.locator("#versus-said")).to_have_text("better")
    expect(page.locator("#versus-figures")).to_contain_text("+10.0")
    expect(page.locator("#versus-diff .plus")).to_have_text("+instructions: Answer with a number.\n")
    expect(rows(page).first).to_contain_text("no idea → 60")
    assert complaints == []


def test_incomparable_runs_get_no_verdict(address, page, complaints):
    from playwright.sync_api import expect

    for before, after, reason in (
        ("first", "judged", "program (qa and judge) and metric (exact and f1), so their scores can't be compared"),
        ("judged", "other-data", "differ in data (no examples in common)"),
    ):
        visit(page, f"{address}/runs/{before}/beside/{after}")
        expect(page.locator("#versus-why")).to_contain_text(reason)
        expect(page.locator("#versus-said")).to_have_text("can't be compared")
        expect(page.locator("#versus-figures")).not_to_contain_text("difference")
        for hidden in ("#versus-chart", "#versus-changed", "#rows"):
            expect(page.locator(hidden)).to_be_hidden()
        expect(page.locator("footer")).to_contain_text(f"meshnode runs diff {before} {after}")
    visit(page, f"{address}/runs/first/beside/judged")
    expect(page.locator("#versus-diff")).not_to_contain_text("both runs had the same state")
    visit(page, f"{address}/runs/judged/beside/judged-again")
    expect(page.locator("#versus-changed")).to_have_text("No rows changed.")
    expect(page.locator("#versus-diff")).to_contain_text("both runs had the same state")
    expect(page.locator("#rows")).to_be_hidden()
    assert complaints == []


def test_runs_and_charts_are_legible_on_a_phone(address, page, complaints):
    from playwright.sync_api import expect

    page.set_viewport_size({"width": 390, "height": 800})
    visit(page, f"{address}/runs")
    shown = page.locator("#run-rows tr", has_text="judged-again")
    for text in ("judge", "0.00", "f1", " ago", "node-1", "judged-again"):
        part = shown.get_by_text(text).first
        expect(part).to_be_visible()
        box = part.bounding_box()
        assert box["x"] >= 0
        assert box["x"] + box["width"] <= 390
    assert page.evaluate("document.documentElement.scrollWidth") == 390
    optimization = page.locator("#run-rows tr", has_text="optimization").get_by_role("link").get_attribute("href")
    for path, chart in (("/runs/first/beside/second", "#versus-chart"), (optimization, "#course-chart")):
        visit(page, f"{address}{path}")
        texts = page.locator(f"{chart} text")
        expect(texts.nth(2)).to_be_visible()  # all labels are drawn together
        assert all(one.bounding_box()["height"] > 10 for one in texts.all())
    assert complaints == []


def test_phone_layout_shows_expected_answers(address, page, complaints):
    from playwright.sync_api import expect

    page.set_viewport_size({"width": 390, "height": 800})
    visit(page, f"{address}/runs/second")
    page.get_by_label("Order").select_option("worst")
    expect(rows(page).first).to_contain_text("what is 70?")
    expect(rows(page).first.locator(".wanted")).to_have_text("70")
    expect(rows(page).first.locator(".wanted")).to_be_visible()
    # All three lines lie within their row, one below the other.
    boxes = [one.bounding_box() for one in rows(page).first.locator(".cell").all()]
    row = rows(page).first.bounding_box()
    tops = [row["y"], *(box["y"] for box in boxes), row["y"] + row["height"] - boxes[-1]["height"]]
    assert tops == sorted(tops)
    assert page.evaluate("document.documentElement.scrollWidth") == 390
    assert complaints == []


def test_run_from_the_first_release_renders_on_a_phone(address, page, complaints):
    from playwright.sync_api import expect

    page.set_viewport_size({"width": 375, "height": 800})
    visit(page, f"{address}/runs/old")
    expect(rows(page)).to_contain_text("forty-two")
    assert page.evaluate("document.documentElement.scrollWidth") == 375
    visit(page, f"{address}/runs/missing")
    expect(page.locator("#trouble")).to_contain_text("no run 'missing'; recent runs: killed, old, ")
    assert [one for one in complaints if "404" not in one and "400" not in one] == []


def test_an_optimization_shows_its_trials_and_each_ones_state(address, page, complaints):
    from playwright.sync_api import expect

    visit(page, f"{address}/runs")
    page.locator("tr", has_text="optimization").get_by_role("link").click()
    expect(page.locator("#trial-rows tr")).to_have_count(4)
    expect(rows(page)).to_have_count(2)
    page.locator("#trial-rows").get_by_role("button", name="2", exact=True).click()
    expect(page.locator("#candidate")).to_contain_text("temperature")
    assert complaints == []


def test_an_optimization_is_shown_while_it_runs(address, folder, page, complaints):
    from playwright.sync_api import expect

    model, run_ids = HeldDictionary("Be slow", "unseen"), []
    better = f"Define this {MARKUP}. word0 means sense0. word1 means sense1."
    options = {
        "metric": "explained",
        "base": {"instructions": "Define it. word0 means sense0."},
        "instructions": [better, "Be slow."],
        "max_demos": 0,
        "test": [one | {"word": f"unseen {one['word']}"} for one in words(12, kinds=2)],
        "runs": f"sqlite:///{folder}/runs.db",
        "on_run": run_ids.append,
    }
    models = {"small": {"base": model.base, "price_input": 0, "price_output": 1000}}
    with meshnode.connect(app=app, models=models) as mesh, ThreadPoolExecutor(1) as pool:
        try:
            running = pool.submit(mesh.optimize, "plain", words(24, kinds=2), **options)
            wait_until(lambda: run_ids or (running.done() and running.result()), "the run")
            visit(page, f"{address}/runs/{run_ids[0]}")
            figures, candidates = page.locator("#about-figures"), page.locator("#trial-rows")
            expect(candidates.locator("[data-status=running]").first).to_be_visible()
            expect(candidates.locator("[data-status=best]")).to_contain_text("50.00")

            model.gates["Be slow"].set()
            expect(figures).to_contain_text("testing")
            expect(page.locator("#about-state")).to_have_text("running")
            expect(page.locator("#course-title")).to_have_text("Best score against dollars spent")
            expect(page.locator("#course-chart .dot-dropped")).to_have_count(1)
            expect(candidates.locator("[data-status=dropped]")).to_have_count(1)
            expect(candidates.locator("[data-status=best]")).to_contain_text("100.00")
            expect(page.locator("#instruction-diffs del")).to_have_text([" it"])
            expect(page.locator("#instruction-diffs ins").first).to_contain_text(MARKUP)
        finally:
            for gate in model.gates.values():
                gate.set()
        result = running.result()
    model.close()
    expect(figures.locator("div").first).to_have_text("held-out score, on 12 examples100.00")
    expect(figures).to_contain_text("spent$0.")
    dropped = next(trial for trial in result.trials if trial.dropped)
    candidates.get_by_role("button", name=str(dropped.number), exact=True).click()
    expect(page.locator("#instruction-diffs ins")).to_have_text(["Be slow"])
    expect(rows(page).first).to_contain_text("unknown")
    assert page.locator("#course img").count() == 0
    assert complaints == []


def test_a_selection_shows_its_demos_and_the_rows_with_and_without_them(address, folder, page, complaints):
    from playwright.sync_api import expect

    examples = [{"question": f"{MARKUP} case {number}", "answer": "yes"} for number in range(60)]
    with meshnode.connect(app=distracted_app) as mesh:
        chosen = mesh.demos.select("qa", examples, k=2, runs=16, store=f"sqlite:///{folder}/runs.db")
    visit(page, f"{address}/runs/{chosen.run}")
    expect(page.get_by_text("The program scored better without demos: 100.00 against 0.00.").first).to_be_visible()
    expect(page.locator("#about-figures div").first).to_have_text(re.compile(r"held-out score, on \d+ examples0.00"))
    demos = page.locator("#demo-list li")
    expect(demos).to_contain_text([one["question"] for one in chosen.demos])
    expect(page.locator("#rows-title")).to_have_text("Held-out rows with demos")
    expect(rows(page).first).to_contain_text("distracted")
    page.get_by_label("Program to show").select_option("without demos")
    expect(page.locator("#rows-title")).to_have_text("Held-out rows without demos")
    expect(rows(page).first).to_have_attribute("aria-label", re.compile("score 100: .* expected yes; yes$"))
    expect(page.locator("#bars .name")).to_have_text(["100"])
    assert (demos.locator("img").count(), complaints) == (0, [])


def test_a_selection_leads_with_its_held_out_score_and_plots_its_sizes(address, folder, page, complaints):
    from playwright.sync_api import expect

    with closing(open_runs(f"sqlite:///{folder}/runs.db")) as store:
        store.create_run("triage", kind="selection", settings={"metric": "exact"}, run_id="sized")
        visit(page, f"{address}/runs/sized")
        figures = page.locator("#about-figures div")
        expect(figures.first).to_have_text("held-out scorenot measured yet")
        expect(page).to_have_title("sized · meshnode")
        store.end_run("sized", "done", SUMMARY)
    expect(figures).to_contain_text(
        ["held-out score, on 40 examples72.50", "gain+30.00 (12.00 to 48.00)", "tolerated1"]
    )
    expect(page.locator("#about")).not_to_contain_text("95.83")
    expect(page.locator("#size-rows tr").nth(1).locator("td")).to_have_text(
        ["16", "95.83", "48", "773", "$0.12", "chosen"]
    )
    expect(page.locator("#size-rows tr").last.locator("td")).to_have_text(["4", "62.50", "16", "–", "–", ""])  # noqa: RUF001
    expect(page.locator("#sizes-chart circle")).to_have_count(3)
    chosen = page.locator("#sizes-chart .dot-best")
    expect(chosen).to_have_attribute("aria-label", "16 demos, 773 tokens, $0.12: search score 95.83")
    assert complaints == []


def test_a_selection_that_raced_formats_marks_only_the_chosen_one(address, folder, page, complaints):
    from playwright.sync_api import expect

    sizes = [SUMMARY["sizes"][1] | {"prompt": prompt} for prompt in ("default", "compact")]
    with closing(open_runs(f"sqlite:///{folder}/runs.db")) as store:
        store.create_run("triage", kind="selection", settings={"metric": "exact"}, run_id="raced")
        store.end_run("raced", "done", SUMMARY | {"sizes": sizes, "prompt": "compact"})
    visit(page, f"{address}/runs/raced")
    expect(page.locator("#about-figures")).to_contain_text("prompt formatcompact")
    expect(page.locator("#size-rows td:first-child")).to_have_text(["16, default", "16, compact"])
    expect(page.locator("#size-rows .status")).to_have_text(["", "chosen"])
    assert complaints == []


def test_a_run_whose_rows_all_failed_is_not_shown_as_done(address, folder, page, complaints):
    from playwright.sync_api import expect

    with closing(open_runs(f"sqlite:///{folder}/runs.db")) as store:
        for name, failed in (("some-failed", 2), ("all-failed", 3)):
            store.create_run(name, settings={"metric": "exact"}, run_id=name)
            store.end_run(name, "done", {"score": 0.0, "examples": 3, "failed": failed, "seconds": 1.0})
    for path, table in (("/", "#recent-rows"), ("/runs", "#run-rows")):
        visit(page, address + path)
        expect(page.locator(f"{table} tr", has_text="some-failed").locator("[data-state=alive]")).to_have_text("done")
        failed = page.locator(f"{table} tr", has_text="all-failed").locator("[data-state=dead]")
        expect(failed).to_have_text("all rows failed")
    visit(page, f"{address}/runs/all-failed")
    expect(page.locator("#about-state[data-state=bad]")).to_have_text("all rows failed")
    assert complaints == []
