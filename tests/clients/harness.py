"""Runs a node in front of a stub server, in a network namespace that has only a loopback interface."""

from __future__ import annotations

import json
import os
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from meshnode import Config
from meshnode.node.blocking.client import BlockingMesh
from tests.support.internals import node_behind

API_KEY = "made-up-key-for-the-client-tests-0123456789"
#: The `api` setting, model name and served paths of each upstream protocol.
UPSTREAMS = {
    "chat": ("openai", "local", ("chat/completions", "completions")),
    "responses": ("openai", "gpt-5", ("responses", "chat/completions", "completions")),
    "responses-only": ("openai", "gpt-5.3-codex", ("responses",)),
    "messages": ("anthropic", "claude-sonnet-4-6", ("messages",)),
    "gemini": ("gemini", "gemini-3-flash-preview", ("models/",)),
}
#: Takes the model's name in the mesh, the path and the request. Returns a status and JSON, events or a raw stream.
Responder = Callable[[str, str, dict[str, Any]], tuple[int, Any]]


def _event(payload: Any) -> str:
    if isinstance(payload, str):
        return f"data: {payload}\n\n"
    return (f"event: {payload['type']}\n" if "type" in payload else "") + f"data: {json.dumps(payload)}\n\n"


@contextmanager
def gateway(models: dict[str, str], respond: Responder) -> Iterator[tuple[str, BlockingMesh]]:
    """Yield the URL of a node, and the node. models: the upstream protocol by model name."""

    assert os.environ.get("LOOPBACK_ONLY"), "run this with make, which isolates the network"

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def log_message(self, *_: Any) -> None:
            pass

        def do_POST(self) -> None:
            _, model, path = self.path.split("/", 2)
            request = json.loads(self.rfile.read(int(self.headers["content-length"])))
            served = path.startswith(UPSTREAMS[models[model]][2])
            status, content = respond(model, path, request) if served else (404, {"detail": "Not Found"})
            content = "".join(map(_event, content)) if isinstance(content, list) else content
            body = (content if isinstance(content, str) else json.dumps(content)).encode()
            self.send_response(status)
            self.send_header("content-type", "text/event-stream" if isinstance(content, str) else "application/json")
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, tempfile.TemporaryDirectory() as folder:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        os.environ.update(dict.fromkeys(("HOME", "XDG_STATE_HOME", "XDG_RUNTIME_DIR"), folder))
        key_file = Path(folder, "key")
        key_file.touch(0o600)
        key_file.write_text(API_KEY)
        base = f"http://127.0.0.1:{server.server_port}"
        settings = {
            name: {"api": UPSTREAMS[protocol][0], "model": UPSTREAMS[protocol][1], "base": f"{base}/{name}"}
            for name, protocol in models.items()
        }
        try:
            with BlockingMesh(Config(port=0, workers=0, models=settings, model_key_file=key_file)) as mesh:
                yield "http://" + node_behind(mesh).ready["http"].removeprefix("http://").rstrip("/"), mesh
        finally:
            server.shutdown()
