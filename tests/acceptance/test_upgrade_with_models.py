"""During a rolling upgrade, the nodes of both releases can call each other's models, and learn of withdrawals."""

import json
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest

from tests.compatibility.mixed_mesh import Mesh
from tests.compatibility.releases import PREVIOUS
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(600)  # starts several processes in sequence, which is slow under load

MANY = 150  # more models than fit into a gossip message
KEY = "0123456789abcdef0123456789abcdef"


class ModelServer(BaseHTTPRequestHandler):
    """Responds to a chat request with the name of its model."""

    def do_POST(self):
        model = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["model"]
        choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": model}}
        body = json.dumps({"object": "chat.completion", "model": model, "choices": [choice]}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def base():
    with ThreadingHTTPServer(("127.0.0.1", 0), ModelServer) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/v1"
        server.shutdown()


def test_every_model_stays_reachable_in_both_directions(tmp_path, base):
    mesh = Mesh(tmp_path)
    nodes = {}
    offered = {}

    (tmp_path / "model.key").touch(0o600)
    (tmp_path / "model.key").write_text(KEY)

    def start(release, name, models):
        offered[name] = models
        options = ["--workers", "0", "--model-key-file", "model.key", *(f"--model={model}={base}" for model in models)]
        seeds = [node["gossip"] for other, node in nodes.items() if other != name]
        nodes[name] = mesh.start(release, name, *seeds, options=options)

    def listed(node):
        return {one["id"] for one in call(node, "/v1/models")["data"]}

    def call(node, path, body=None):
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {KEY}"}
        request = urllib.request.Request(f"http://{node['http']}{path}", body and json.dumps(body).encode(), headers)
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)

    def check():
        expected = {model for models in offered.values() for model in models}
        for name, node in nodes.items():
            wait_until(lambda node=node: listed(node) == expected, f"{name} to list exactly the offered models")
            for model in (models[-1] for models in offered.values()):
                request = {"model": model, "messages": [{"role": "user", "content": "hi"}]}
                assert call(node, "/v1/chat/completions", request)["choices"][0]["message"]["content"] == model

    try:
        start(PREVIOUS, "first", ["old"])
        start(PREVIOUS, "second", [f"old-{index}" for index in range(MANY)])
        start("today", "third", [f"new-{index}" for index in range(MANY)])
        check()
        mesh.stop("second")
        start("today", "second", ["upgraded"])
        check()
    finally:
        mesh.close()
