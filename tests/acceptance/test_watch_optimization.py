"""A user watches optimizations in a real terminal and a browser: GEPA detached, and a choice of models attached."""

import json
import os
import subprocess
import sys
import threading
from contextlib import contextmanager

import pytest

from tests.acceptance.browser.dashboard import visit
from tests.acceptance.browser.held_dictionary import HeldDictionary
from tests.e2e.conftest import Cluster
from tests.meshnode.optimization.reflective.model import words
from tests.support.commands import ROOT
from tests.support.waiting import wait_until

TIMEOUT_S = 200  # reached on failure only


@pytest.fixture
def model():
    model = HeldDictionary("unseen")  # the held-out test, so the run waits after its search
    yield model
    model.gates["unseen"].set()
    model.close()


@pytest.fixture
def cluster(tmp_path, model):
    cluster = Cluster(tmp_path)
    prices = {"small": 1000, "big": 10_000}
    models = {name: {"base": model.base, "price_input": 0, "price_output": price} for name, price in prices.items()}
    cluster.environment |= {"MESHNODE_MODELS": json.dumps(models), "MESHNODE_RUNS": f"sqlite:///{tmp_path}/runs.db"}
    unseen = [one | {"word": f"unseen {one['word']}"} for one in words(8, kinds=4)]
    for name, examples in (("data", words(48, kinds=4)), ("test", unseen)):
        (tmp_path / f"{name}.jsonl").write_text("".join(json.dumps(one) + "\n" for one in examples))
    try:
        app = "tests.meshnode.optimization.reflective.app:app"
        cluster.start("node-1", app=app, arguments=("--workers", "1", "--data-dir", str(tmp_path / "n1")))
        yield cluster
    finally:
        cluster.close()


def optimize(cluster, program, *options):
    data, test = (str(cluster.folder / f"{name}.jsonl") for name in ("data", "test"))
    return ("optimize", program, data, "--test", test, "--demos", "0", *options)


@contextmanager
def in_terminal(cluster, *arguments):
    """Run a command to its successful end, and yield a function that waits until it has shown some texts."""
    ours, theirs = os.openpty()
    output = bytearray()

    def read():
        try:
            while data := os.read(ours, 65536):
                output.extend(data)
        except OSError:  # the command has closed the terminal
            pass

    def shows(*texts):
        wait_until(
            lambda: all(text.encode() in output for text in texts) or process.poll() is not None, "it", TIMEOUT_S
        )
        assert process.poll() is None, output.decode()

    environment = cluster.environment | {"TERM": "xterm", "LINES": "40"}
    command = [sys.executable, "-m", "meshnode", *arguments]
    process = subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment, cwd=ROOT)
    os.close(theirs)
    threading.Thread(target=read, daemon=True).start()
    try:
        yield shows
        assert process.wait(TIMEOUT_S) == 0, output.decode()
    finally:
        process.kill()
        process.wait()
        os.close(ours)


def test_a_detached_gepa_run_shows_a_diff_for_each_predictor(cluster, model, page, complaints):
    from playwright.sync_api import expect

    options = ("--metric", "by_step", "--strategy", "gepa", "--detach")
    run = cluster.json(*optimize(cluster, "two_predictors", *options))["run"]
    visit(page, f"http://{cluster.nodes[0].http}/runs/{run}")
    with in_terminal(cluster, "runs", "wait", run) as shows:
        shows("testing", "best score against dollars spent", "shorten: ", "[-Define it-]")
        status = cluster.meshnode("runs", "status", run).stdout
        assert all(text in status for text in ("best score against dollars spent", "candidates: ", "[-Define it-]"))
        expect(page.locator("#about-figures")).to_contain_text("testing")
        expect(page.locator("#instruction-diffs h4")).to_have_text(["shorten", "define"])
        model.gates["unseen"].set()
    expect(page.locator("#about-figures")).to_contain_text("held-out score, on 8 examples")
    expect(page.locator("#instruction-diffs del").last).to_have_text("Define it")
    assert complaints == []


def test_an_attached_run_shows_its_models_and_their_cost(cluster, model, page, complaints):
    from playwright.sync_api import expect

    listed = cluster.folder / "instructions.txt"
    listed.write_text("Guess.\n" + " ".join(f"word{n} means sense{n}." for n in range(4)) + "\n")
    options = ("--metric", "explained", "--instructions", str(listed), "--model", "small", "--model", "big")
    with in_terminal(cluster, *optimize(cluster, "plain", *options)) as shows:
        shows("testing", "dropped", "USD/1,000", "small", "big", "{+word0 means sense0.")
        model.gates["unseen"].set()
    visit(page, f"http://{cluster.nodes[0].http}/runs/last")
    expect(page.locator("#trial-rows [data-status=best]")).to_contain_text("$1.00")
    expect(page.locator("#trial-rows [data-status=best]")).to_contain_text("small")
    page.locator("#models-chart").get_by_role("link", name="big, trial").first.click()
    expect(page.locator("#candidate")).to_contain_text("big")
    assert complaints == []
