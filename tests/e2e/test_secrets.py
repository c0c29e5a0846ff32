"""A canary in every place where a secret can be configured must not appear in any route, log, file or peer."""

import json
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import pytest

from meshnode.core.text.redaction import HIDDEN
from tests.e2e.conftest import PATIENCE_S, ROOT
from tests.support.waiting import wait_until

SOURCES = ("key_file", "key_env", "base", "token", "model_key", "env", "env_file", "env_url", "otlp", "otlp_headers")
# No pattern matches these: only the host that is configured with them can redact them.
CANARIES = {source: f"Zq7canary{number}x-{source}" + "0" * 8 for number, source in enumerate(SOURCES)}
CANARIES["env"] += "+/="


class Provider(BaseHTTPRequestHandler):
    """A model server that quotes the credentials it was sent, and an OTLP collector."""

    def do_POST(self):
        request = self.rfile.read(int(self.headers["content-length"]))
        quoted = f"rejected {self.headers.get('authorization', '')[7:]} {self.path.partition('=')[2]}"
        status = 401 if b"401" in request else 400
        kind, body = "application/json", json.dumps({"error": {"message": quoted}})
        if "traces" in self.path:
            self.server.spans.append(request)
            status, body = 200, ""
        elif json.loads(request).get("stream"):
            first = json.dumps({"choices": [{"index": 0, "delta": {"content": "hi"}}]})
            status, kind, body = 200, "text/event-stream", f"data: {first}\n\ndata: {body}\n\n"
        self.send_response(status)
        self.send_header("content-type", kind)
        self.send_header("x-request-id", quoted)
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def provider():
    with ThreadingHTTPServer(("127.0.0.1", 0), Provider) as server:
        server.spans = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def start_owner(cluster, project, address, seed):
    """Start the only process that is configured with the canaries."""
    for source in ("key_file", "token", "model_key", "env_file"):
        (project / source).write_text(CANARIES[source] + "\n")
    (project / "env_file").rename(project / "search.key")
    (project / "otlp").write_text(f"http://user:{CANARIES['otlp']}@{address}")
    (project / "models.toml").write_text(
        f'[models.by-file]\nbase = "http://{address}/v1"\nkey_file = "key_file"\n'
        f'[models.by-env]\nbase = "http://{address}/v1?key={CANARIES["base"]}"\nkey_env = "VENDOR"\n'
    )
    shared = cluster.environment
    cluster.environment = shared | {
        "CANARIES": str(project / ".env"),
        "VENDOR": CANARIES["key_env"],
        "SEARCH_API_KEY": CANARIES["env"],
        "SEARCH_KEY_FILE": str(project / "search.key"),
        "DATABASE_URL": f"postgresql://user:{CANARIES['env_url']}@{address}/db",
        "MESHNODE_OTLP_FILE": str(project / "otlp"),
        "OTEL_EXPORTER_OTLP_HEADERS": f"x-team={CANARIES['otlp_headers']}",
    }
    flags = {"--models": "models.toml", "--token-file": "token", "--model-key-file": "model_key", "--data-dir": "../a"}
    arguments = tuple(f"{flag}={project / file}" for flag, file in flags.items())
    owner = cluster.start("owner", seed, app="tests.e2e.secrets_app:app", arguments=(*arguments, "--log-level=debug"))
    cluster.environment = shared
    return owner


def documented_routes():
    routes = set(re.findall(r"GET (/[\w/]*)", (ROOT / "docs/http.md").read_text()))
    assert {"/config", "/health", "/metrics"} <= routes
    return [*sorted(route for route in routes if not route.endswith(("/events", "/tap", "/watch"))), "/data/runs/last"]


@pytest.mark.slow
def test_no_canary_leaves_the_host_that_owns_it(cluster, provider):
    folder, project = cluster.folder, cluster.folder / "project"
    project.mkdir()
    cluster.meshnode("keygen", "--out", str(project / "mesh"))
    mesh_key = re.search(r"(?m)^key \w+ (\S+)", (project / "mesh").read_text())[1]
    (project / ".env").write_text(" ".join([*CANARIES.values(), mesh_key]))
    (project / "linked").symlink_to(".env")
    (project / "app.py").write_text("import meshnode\napp = meshnode.App()\napp.program('p')(lambda: dict)\n")
    cluster.environment |= {"MESHNODE_KEY_FILE": str(project / "mesh"), "MESHNODE_RUNS": f"sqlite:///{folder}/runs.db"}
    peer = cluster.start("peer", app="app:app", arguments=(f"--accept-apps={folder}/apps", f"--data-dir={folder}/b"))
    owner = start_owner(cluster, project, f"127.0.0.1:{provider.server_port}", peer.seed)
    seen = {}

    def run(*arguments):
        done = cluster.meshnode(*arguments, check=False)
        return seen.setdefault(" ".join(arguments), done.stdout + done.stderr)

    def request(node, path, body=None):
        keys = json.loads((folder / f"run/nodes/{node.ready['node_id']}.json").read_text())
        headers = {"authorization": f"Bearer {keys['model_key' if path.startswith('/v1') else 'token']}"}
        response = client.request("POST" if body else "GET", f"http://{node.http}{path}", json=body, headers=headers)
        seen[f"{node.http}{path} {body}"] = f"{response.headers} {response.text}"
        return response.text

    with httpx.Client(timeout=PATIENCE_S, trust_env=False) as client:
        wait_until(lambda: request(peer, "/v1/models").count('"id":"by-') == 2, "the owner's models")
        wait_until(lambda: "leaky" in request(peer, "/programs"), "the owner's programs")
        for stream in (True, False):
            chat = {"model": "by-env", "messages": [{"role": "user", "content": "hi"}], "stream": stream}
            assert f"rejected {HIDDEN} {HIDDEN}" in request(peer, "/v1/chat/completions", chat)
        for node in (peer, owner):
            assert f"leaked {HIDDEN}" in request(node, "/call", {"method": "handler", "to": "owner"})
        data = folder / "data.csv"
        data.write_text("question,answer\nmodel,x\n")
        assert f"rejected {HIDDEN}" in run("eval", "leaky", str(data), "--metric=metric", "--node=peer")
        data.write_text("question,answer\nprogram,x\ntool,x\nmetric,x\n")
        assert f"leaked {HIDDEN}" in run("eval", "unbuildable", str(data), "--metric=exact", "--node=peer")
        for name, leaks in (("peer", 2), ("owner", 3)):  # a tool runs on the node that starts the evaluation
            reports = f"--out={folder}/{name}.csv", f"--junit={folder}/{name}.xml"
            output = run("eval", "leaky", str(data), "--metric=metric", f"--node={name}", *reports)
            assert (folder / f"{name}.csv").exists(), output
            rows = (folder / f"{name}.csv").read_text()
            assert rows.count(f"leaked {HIDDEN}") == leaks, rows
        assert "release 1 runs on peer" in run("app", "push", str(project), "--node=owner")
        for node in (peer, owner):
            assert HIDDEN in request(node, "/data/runs/last/rows?at=0&whole")
            for route in documented_routes():
                request(node, route)

    owner.terminate()  # flushes its spans
    assert provider.spans
    seen["spans"] = b"".join(provider.spans).decode("latin-1")
    assert all(f"{verb} leaked {HIDDEN}" in owner.log.read_text() for verb in ("printed", "logged"))
    peer.kill()
    for file in folder.rglob("*"):
        if file.is_file() and project not in file.parents:
            seen[str(file)] = file.read_bytes().decode("latin-1")
    found = {location: re.findall(r"Zq7canary[\w-]*", text) or mesh_key in text for location, text in seen.items()}
    assert {location: canaries for location, canaries in found.items() if canaries} == {}
