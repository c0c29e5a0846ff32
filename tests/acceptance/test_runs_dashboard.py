"""A detached `meshnode run` in the browser, watched through an outage and cancelled on a node without a copy."""

import json
import re
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.acceptance.browser.dashboard import visit
from tests.e2e.conftest import cluster  # noqa: F401 - fixture

APP = "tests.acceptance.labeling_app:app"
COMPLETION = {
    "choices": [{"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "good"}}],
    "usage": {"prompt_tokens": 10, "completion_tokens": 10, "total_tokens": 20},
}


class ModelHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        time.sleep(0.5)  # the model's latency
        status = self.server.status
        body = json.dumps(COMPLETION if status == 200 else {"error": {"message": "maintenance"}}).encode()
        self.send_response(status)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def model():
    with ThreadingHTTPServer(("127.0.0.1", 0), ModelHandler) as server:
        server.status = 200
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.timeout(600)
def test_run_is_watched_and_cancelled_from_another_node(model, cluster, page, complaints, tmp_path):  # noqa: F811
    from playwright.sync_api import expect

    models, data, out = (tmp_path / name for name in ("models.toml", "reviews.csv", "labeled.jsonl"))
    models.write_text(
        f'[models.m]\nbase = "http://127.0.0.1:{model.server_port}/v1"\nprice_input = 0\nprice_output = 10\n'
    )
    data.write_text("id,text\n" + "".join(f"{number},review {number}\n" for number in range(20_000)))
    for name, app, flags in (("a", APP, ("--models", str(models))), ("viewer", None, ("--role", "client"))):
        cluster.environment["MESHNODE_RUNS"] = f"sqlite:///{tmp_path}/{name}.db"
        viewer = cluster.start(name, *(node.seed for node in cluster.nodes), app=app, arguments=flags)
    submitted = cluster.json(
        "run", "label", str(data), "--detach", "--name", "nightly", "--budget", "50", "--node", "a"
    )
    assert submitted["copies"] == ["a"]

    panel = page.locator("#detached")
    visit(page, f"http://{viewer.http}/")
    expect(panel).to_contain_text(re.compile(r"[1-9]\d* of 20,000 rows · about .+ left · spent \$0\.\d+ · budget \$50"))
    panel.get_by_role("link", name="label: nightly").click()
    expect(page.locator("#grid .one").first).to_contain_text("review 0")
    page.route("**/data/runs/**", lambda _: None)  # never responds, so only pushed progress can change the figures
    for _ in range(3):
        expect(page.locator("#about-figures")).not_to_have_text(page.locator("#about-figures").text_content())
    page.unroute_all(behavior="ignoreErrors")
    visit(page, f"http://{viewer.http}/runs")
    model.status = 500
    expect(panel).to_contain_text("waiting out an outage")
    model.status = 200
    expect(panel).not_to_contain_text("waiting out an outage")
    assert not complaints

    panel.get_by_role("button", name="Cancel nightly").click()
    page.get_by_label("Token").fill("wrong")
    page.get_by_role("button", name="Cancel run").click()
    expect(page.get_by_role("dialog")).to_contain_text("Invalid token")
    page.get_by_label("Token").fill(cluster.meshnode("dashboard", "--token", "--node", "viewer").stdout.split()[-1])
    page.get_by_role("button", name="Cancel run").click()
    expect(panel).to_be_hidden()
    expect(page.get_by_role("row").filter(has_text="nightly")).to_contain_text("cancelled")

    assert [run["standing"] for run in cluster.json("runs", "list", "--node", "viewer")] == ["cancelled"]
    assert "not complete (cancelled)" in cluster.meshnode("runs", "export", "nightly", "--out", str(out)).stderr
    assert {json.loads(line)["label"] for line in out.read_text().splitlines()} == {"good"}
