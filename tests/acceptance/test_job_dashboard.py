"""An unmodified DSPy optimization as a job, watched in the browser on another node and read with `meshnode runs`."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from tests.acceptance.browser.dashboard import visit
from tests.acceptance.job_scripts import with_signal
from tests.docs import readme_tour
from tests.e2e.conftest import cluster  # noqa: F401 - fixture
from tests.meshnode.jobs.scripts import ASK_FOR_TEXT
from tests.support.commands import ROOT

MARKUP = "<img src=x onerror=alert(1)>"
#: Runs the benchmark's script between an evaluation with markup everywhere and a gate.
SCRIPT = f"""
import os, pathlib, runpy, time
import dspy

dspy.configure(lm=dspy.LM("openai/gpt-4o-mini"), callbacks=[])
print("\\033[1m{MARKUP}\\033[0m\\n10 %\\r100 %")
examples = [dspy.Example(text="{MARKUP}").with_inputs("text")]
dspy.Evaluate(devset=examples, metric=lambda *_: 1)(dspy.Predict(dspy.Signature("text -> team", "{MARKUP}")))
while not os.path.exists(os.environ["GATE"]):
    time.sleep(0.05)
pathlib.Path("{MARKUP} #1?.txt").write_text("notes")
runpy.run_path("tune.py")
pathlib.Path("score.json").write_text('{{"test": 61.5}}')
"""


@pytest.fixture
def vendor():
    command = [sys.executable, "-m", "benchmarks.jobs.model", "0.02", "repeatable"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        yield process.stdout.readline().strip()
        process.kill()


@pytest.mark.timeout(600)
def test_a_gepa_job_shows_its_log_scores_prompts_requests_and_files(vendor, cluster, page, complaints, tmp_path):  # noqa: F811
    from playwright.sync_api import expect

    project, key, gate = tmp_path / "project", tmp_path / "mesh.key", tmp_path / "gate"
    project.mkdir()
    (project / "job.py").write_text(SCRIPT)
    (project / "tune.py").write_text((ROOT / "benchmarks/jobs/scripts/tune.py").read_text())
    save_keys(key, KeyFile((make_key(),)))
    cluster.environment |= {"OPENAI_API_KEY": "made-up-key", "OPENAI_BASE_URL": vendor}
    host = ("--accept-apps", str(tmp_path / "apps"), "--provider", "openai")
    for name, flags in (("host", host), ("viewer", ("--role", "client"))):
        cluster.environment["MESHNODE_RUNS"] = f"sqlite:///{tmp_path}/{name}.db"
        seeds = (node.seed for node in cluster.nodes)
        viewer = cluster.start(name, *seeds, app=None, arguments=("--mesh-key", str(key), *flags))
    options = ("--node", "host", "--name", "tuning", "--budget-usd", "5", "--env", f"GATE={gate}")
    options += ("--score", "score.json:test")
    cluster.meshnode("submit", *options, str(project / "job.py"), "gepa", "250", "1")

    visit(page, f"http://{viewer.http}/runs")
    expect(page.locator("#detached")).to_contain_text(re.compile(r"1 response · spent \$0\.0"))
    expect(page.locator("#run-rows")).to_contain_text("job, running")
    page.locator("#run-rows").get_by_role("link", name="job.py gepa 250 1").click()
    expect(page.locator("#log-text")).to_contain_text(f"{MARKUP}\n100 %")
    expect(page.locator("#prompt")).to_contain_text(MARKUP)
    expect(page.locator("#about-figures")).to_contain_text("budget$5.00")

    gate.touch()
    expect(page.locator("#about-state")).to_have_text(re.compile("done|failed"))
    expect(page.locator("#log-text")).to_contain_text("took")
    shown = cluster.json("runs", "show", "tuning", "--node", "viewer")
    history, best = shown["score_history"], f"{shown['summary']['score']:.2f}"
    assert {one["examples"] for one in history["evaluations"]} == {1, 3, 40}
    assert any("Consider clue" in prompt.get("predict", "") for prompt in history["prompts"].values())
    expect(page.locator("#about-figures")).to_contain_text(f"score, from score.json:test{best}")
    expect(page.locator("#about-figures")).to_contain_text("highest evaluation, on 40 examples")
    expect(page.locator("#history-chart circle")).to_have_count(len(history["evaluations"]))
    expect(page.locator("#prompt-rows tr")).to_have_count(len(history["prompts"]))
    page.locator("#prompt-rows tr").last.get_by_role("button").click()
    expect(page.locator("#prompt")).to_contain_text(MARKUP)

    with page.expect_download() as download:
        page.get_by_role("link", name=f"{MARKUP} #1?.txt").click()
    assert Path(download.value.path()).read_text() == "notes"
    page.get_by_label("Search all rows").fill("onerror")
    expect(page.locator("#grid .one")).to_have_count(1)
    page.locator("#grid .one").click()
    expect(page.get_by_role("dialog")).to_contain_text(
        re.compile(f"Response.*Message: user.*{re.escape(MARKUP)}", re.S)
    )
    page.keyboard.press("Escape")
    page.set_viewport_size({"width": 375, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth") == 375
    assert not page.locator("main img, dialog img").count()
    expect(page.locator("#difference")).to_be_hidden()
    visit(page, f"http://{viewer.http}/")
    expect(page.locator("#recent-rows tr")).to_contain_text(re.compile(rf"job.py.*tuning.*done{best}\$0\.\d"))
    assert not complaints

    def run(command, *more, check=True):
        return cluster.meshnode(*command.split(), *more, "--node", "viewer", check=check)

    assert re.search(rf"score +{best}", run("runs status tuning").stdout)
    assert re.search(rf"job +job.py gepa 250 1 +done +{best}", run("runs list").stdout)
    assert "61.5, from score.json:test" in run("runs show tuning").stdout
    assert "About order" in run("runs show tuning --rows").stdout
    run("runs export tuning --out", str(out := tmp_path / "requests.jsonl"))
    first = json.loads(out.read_text().splitlines()[0])
    assert MARKUP in json.dumps(first.get("input") or first["messages"])
    assert ("team" in first["output"], "score" in first) == (True, False)
    for command in ("runs diff tuning tuning", "runs rescore tuning --metric exact", "promote qa tuning"):
        refused = run(command, check=False)
        [line] = refused.stderr.splitlines()
        assert (refused.returncode != 0, "job" in line) == (True, True)


def test_a_job_that_diverges_shows_its_first_new_request(vendor, cluster, page, complaints, tmp_path):  # noqa: F811
    from playwright.sync_api import expect

    (project := tmp_path / "project").mkdir()
    (project / "job.py").write_text(
        ASK_FOR_TEXT.replace("small", "gpt-4o-mini")
        + "import sys, uuid\nask(f'For {uuid.uuid4()}')\nask(f'Say {sys.argv[1]}')"
    )
    save_keys(key := tmp_path / "mesh.key", KeyFile((make_key(),)))
    cluster.environment |= {"OPENAI_API_KEY": "made-up-key", "OPENAI_BASE_URL": vendor}
    flags = ("--mesh-key", str(key), "--accept-apps", str(tmp_path / "apps"), "--provider", "openai")
    host = cluster.start("host", app=None, arguments=flags)
    for name, options in (("first", ()), (MARKUP, ("--reuse", "first"))):
        cluster.meshnode("submit", "--node", "host", "--name", "first", *options, str(project / "job.py"), name)
        waited = cluster.meshnode("runs", "wait", "first", "--node", "host")
    assert re.search(r"masked +1 of", waited.stdout)
    assert f"-messages[0].content: Say first\n+messages[0].content: Say {MARKUP}" in waited.stderr

    visit(page, f"http://{host.http}/runs")
    page.locator("#run-rows").get_by_role("link", name="onerror").click()
    expect(page.locator("#difference-text")).to_contain_text(f"+messages[0].content: Say {MARKUP}")
    expect(page.locator("#about-figures")).to_contain_text("with another id or folder1")
    assert not page.locator("main img").count()
    assert not complaints


def test_a_job_leads_with_the_report_of_optimize_and_has_a_receipt(vendor, cluster, page, tmp_path):  # noqa: F811
    from playwright.sync_api import expect

    (project := tmp_path / "project").mkdir()
    shutil.copy(ROOT / "examples/tickets/support.csv", project)
    start = readme_tour.SCRIPT.splitlines()[:-4]
    (project / "tune.py").write_text("\n".join([*start, with_signal(readme_tour.OPTIMIZE)]))
    save_keys(key := tmp_path / "mesh.key", KeyFile((make_key(),)))
    cluster.environment |= {"OPENAI_API_KEY": "made-up-key", "OPENAI_BASE_URL": vendor}
    flags = ("--mesh-key", str(key), "--accept-apps", str(tmp_path / "apps"), "--provider", "openai")
    host = cluster.start("host", app=None, arguments=flags)
    submitted = cluster.meshnode("submit", "--json", "--economy", "--node", "host", str(project / "tune.py"))
    run_id = json.loads(submitted.stdout)["run"]
    cluster.meshnode("runs", "wait", run_id, "--node", "host")
    report = cluster.json("runs", "show", run_id, "--node", "host")["score_history"]["result"]["report"]

    visit(page, f"http://{host.http}/runs/{run_id}")
    expect(page.locator("#about-figures")).to_contain_text(f"held-out score{report['held-out score']}")
    assert page.locator("#about-figures").text_content().startswith(next(iter(report)))
    expect(page.locator("#about-figures")).to_contain_text("cached tokens0 (0 %)served by flex0 %")


def test_a_job_is_resumed_and_cancelled_from_its_page_with_the_token(vendor, cluster, page, tmp_path):  # noqa: F811
    from playwright.sync_api import expect

    (project := tmp_path / "project").mkdir()
    script = f"print('needle {MARKUP}')\nprint('hay\\n' * 200_000)\nask('hello')\nimport time\ntime.sleep(600)"
    (project / "job.py").write_text(ASK_FOR_TEXT.replace("small", "gpt-4o-mini") + script)
    save_keys(key := tmp_path / "mesh.key", KeyFile((make_key(),)))
    cluster.environment |= {"OPENAI_API_KEY": "made-up-key", "OPENAI_BASE_URL": vendor}
    flags = ("--mesh-key", str(key), "--accept-apps", str(tmp_path / "apps"), "--provider", "openai")
    host = cluster.start("host", app=None, arguments=flags)
    options = ("--node", "host", "--budget-usd", "0.000001", str(project / "job.py"))
    run_id = json.loads(cluster.meshnode("submit", "--json", *options).stdout)["run"]
    token = cluster.meshnode("dashboard", "--token", "--node", "host").stdout.split()[-1]

    visit(page, f"http://{host.http}/runs/{run_id}")
    expect(page.locator("#about-state")).to_have_text("paused")
    expect(page.locator("#about-state")).to_have_attribute("data-state", "paused")
    assert page.locator("#about-figures dt").all_text_contents()[:3] == ["result", "spent", "budget"]
    page.get_by_role("button", name="Resume").click()
    page.get_by_label("Total budget in USD").fill("2")
    page.get_by_label("Token", exact=True).fill("wrong")
    page.get_by_role("button", name="Resume run").click()
    expect(page.get_by_role("alert")).to_have_text("Invalid token for this node.")
    assert cluster.json("runs", "status", run_id, "--node", "host")["status"] == "paused"
    page.get_by_label("Token", exact=True).fill(token)
    page.get_by_role("button", name="Resume run").click()
    expect(page.locator("#about-figures")).to_contain_text("budget$2.00")
    expect(page.locator("#grid .one")).to_contain_text(re.compile(r"\$0\.0\d+ · [\d.]+ m?s · gpt-4o-mini"))

    expect(page.locator("#log-text")).not_to_contain_text("needle")
    page.get_by_label("Search the log").fill("NEEDLE")
    expect(page.locator("#log-matches")).to_contain_text(f"1: needle {MARKUP}")
    assert not page.locator("main img").count()
    with page.expect_download() as download:
        page.get_by_role("link", name="Download").click()
    assert Path(download.value.path()).read_text().count("needle") == 2  # one for each attempt

    page.get_by_role("button", name="Cancel", exact=True).click()
    page.get_by_role("button", name="Cancel run").click()
    expect(page.locator("#about-state")).to_have_text("cancelled")
    expect(page.locator("#job-actions")).to_be_hidden()


def test_a_sign_in_link_works_once(cluster, page):  # noqa: F811
    from playwright.sync_api import expect

    cluster.start("host", app=None)
    link = cluster.meshnode("dashboard", "--node", "host").stdout.strip()
    cluster.meshnode("vars", "register", "level", "int", "1", "--node", "host")
    page.goto(link)
    expect(page.get_by_role("button", name="Sign out")).to_be_visible()
    assert page.evaluate("sessionStorage.length") == 0
    page.goto(link.partition("#")[0] + "mesh")
    expect(page.locator("#edits-off")).to_be_visible()
    page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_label("API key or token")).to_be_visible()
    assert "sign-in" not in page.url
    page.goto(link)
    expect(page.locator("#sign-in-error")).to_contain_text("already used")


def test_signing_in_with_the_token_allows_changes_until_the_node_has_another(cluster, page):  # noqa: F811
    from playwright.sync_api import expect

    def edit(value):
        page.get_by_role("button", name="Edit level").click()
        page.fill("#editor-value", value)
        page.get_by_role("button", name="Set for all nodes").click()

    host = cluster.start("host", app=None, arguments=("--page-edits",))
    cluster.meshnode("vars", "register", "level", "int", "1", "--node", "host")
    token = cluster.meshnode("dashboard", "--token", "--node", "host").stdout.split()[-1]
    page.goto(f"http://{host.http}/runs")
    page.get_by_label("API key or token").fill(token)
    page.get_by_role("button", name="Sign in").click()
    expect(page.get_by_role("button", name="Sign out")).to_be_visible()
    page.goto(f"http://{host.http}/mesh")
    edit("2")
    expect(page.locator("#editor")).to_be_hidden()
    expect(page.locator("#edits-off")).to_be_hidden()
    assert cluster.meshnode("vars", "get", "level", "--node", "host").stdout == "2\n"
    assert all(token not in cookie["value"] for cookie in page.context.cookies())

    page.evaluate("sessionStorage.setItem('token', 'from-an-earlier-start')")
    edit("3")
    expect(page.locator("#editor-error")).to_contain_text("has a new token")
    page.get_by_label("Token", exact=True).fill(token)
    page.get_by_role("button", name="Set for all nodes").click()
    expect(page.locator("#editor")).to_be_hidden()
    page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_label("API key or token")).to_be_visible()
    assert page.evaluate("sessionStorage.length") == 0


def test_an_edit_keeps_large_integers_floats_and_the_order_of_keys(cluster, page):  # noqa: F811
    from playwright.sync_api import expect

    host, text = cluster.start("host", app=None, arguments=("--page-edits",)), '{"b":1,"10":2.0,"2":9007199254740993}'
    cluster.meshnode("vars", "register", "rules", "dict", text, "--node", "host")
    visit(page, f"http://{host.http}/mesh")
    expect(page.locator("#variables")).to_contain_text(text)
    page.get_by_role("button", name="Edit rules").click()
    page.fill("#editor-value", page.input_value("#editor-value").replace(":1,", ":5,"))
    page.fill("#editor-token", cluster.meshnode("dashboard", "--token", "--node", "host").stdout.split()[-1])
    page.get_by_role("button", name="Set for all nodes").click()
    expect(page.locator("#editor")).to_be_hidden()
    stored = cluster.meshnode("vars", "get", "rules", "--node", "host").stdout
    assert stored.replace(" ", "").strip() == text.replace(":1,", ":5,")
