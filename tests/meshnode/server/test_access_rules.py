"""Every route of a real node against every kind of credential. A new route fails until it is listed in RULES."""

from __future__ import annotations

import re
import time
from pathlib import Path

import httpx
import pytest

from consensus.machines.api_keys import AddKey, ApiKey
from meshnode import Config, Node
from meshnode.cli.connection.http_client import NODE_ROUTES
from meshnode.gateway.authentication import new_personal_key
from meshnode.models.request_types import PATHS
from meshnode.node.features import http_setup
from meshnode.server.app import build
from meshnode.server.responses import json_response
from meshnode.server.routes.dashboard import _FILES
from tests.meshnode.server.route_list import routes_of

#: By who may use them, their method, and whether they concern the "node" that serves them or the whole "mesh".
RULES = {
    ("public", "GET", "node"): "/healthz /readyz",
    ("public", "GET", "mesh"): " ".join(_FILES),
    ("read", "GET", "node"): "/config /health /metrics /security /sign-in /status /tools",
    ("read", "GET", "mesh"): """
        /advice /app /demos /ecosystems /events /members /programs /tap /programs/{name}
        /models /models/limits /models/spent
        /variables /variables/{name} /variables/{name}/history /variables/{name}/watch /current-variables/watch
        /data/runs /data/runs/{run} /data/runs/{run}/beside/{other} /data/runs/{run}/rows /data/runs/{run}/scores
        /data/runs/{run}/end /data/runs/{run}/records /data/runs/{run}/resolve /data/runs/{run}/search
        /detached-runs /detached-runs/{run} /detached-runs/{run}/result
        /jobs/{run} /jobs/{run}/log /jobs/{run}/log.txt /jobs/{run}/files /jobs/{run}/files/{path}
        /sweeps/{sweep} /sweeps/{sweep}/wait
    """,
    ("session", "POST", "node"): "/sign-in /sign-out",
    ("program", "POST", "mesh"): "/programs/{name}",
    ("admin", "GET", "mesh"): "/backup /invitations /members/{member}/{report} /models/keys",
    ("admin", "POST", "node"): """
        /call /leave /reload /sign-in/link /models/check /models/keys/shared /models/reload /security/reload
    """,
    ("admin", "POST", "mesh"): """
        /advice /app/push /app/remove /app/rollback /demos /demos/cancel /ecosystems/restart /evaluate /event /query
        /raft /models/keys /models/keys/revoke /models/limits /data/runs/{run}/discard /data/pruned-runs
        /detached-runs /detached-runs/{run}/{action} /jobs /jobs/{run}/check-reuse /sweeps /sweeps/{sweep}/{action}
        /programs/{name}/check-budget /programs/{name}/preview /programs/{name}/promote /programs/{name}/rollback
        /invitations /invitations/revoke /security/revoke /security/rotate /variables/{name}
    """,
    ("models", "GET", "mesh"): "/v1/models /v1/models/{name}",
    ("models", "POST", "mesh"): """
        /v1/chat/completions /v1/completions /v1/embeddings /v1/messages /v1/messages/count_tokens /v1/rerank
        /v1/responses
    """,
}
READERS = {"token", "reader", "token session", "reader session"}
VALID = READERS | {"shared", "internal", "personal"}
ALLOWED = {
    "read": READERS,
    "session": READERS,
    "program": {"token", "shared", "internal", "personal", "reader"},
    "admin": {"token"},
    "models": {"shared", "internal", "personal", "reader"},
}


def bearer(secret: str) -> dict[str, str]:
    return {"authorization": f"Bearer {secret}"}


async def credentials_of(node: Node, client: httpx.AsyncClient) -> dict[str, dict[str, str]]:
    """Return the request headers for each kind of credential."""
    admin = bearer(node.token)
    kinds = {"none": {}, "token": admin, "shared": bearer(node.model_key), "internal": bearer(node._http._internal_key)}
    for name in ("personal", "reader", "revoked"):
        created = await client.post("/models/keys", json={"name": name, "read": name != "personal"}, headers=admin)
        kinds[name] = bearer(created.json()["key"])
    for name in ("token", "reader", "revoked"):
        signed_in = await client.post("/sign-in", headers=kinds[name])
        kinds[f"{name} session"] = {"cookie": signed_in.headers["set-cookie"].partition(";")[0]}
    await client.post("/models/keys/revoke", json={"name": "revoked"}, headers=admin)
    secret, digest = new_personal_key()
    await node.mesh.state.propose(AddKey(ApiKey("expired", digest, 0.0, time.time() - 1, can_read=True)))
    forged = {"cookie": kinds["reader session"]["cookie"].replace(":reader:", ":personal:")}
    return kinds | {"expired": bearer(secret), "wrong": bearer(node.token[:-1]), "forged session": forged}


async def status_of(app, method: str, path: str, headers: dict[str, str]) -> int:
    """Call the ASGI app directly, which makes thousands of requests affordable."""
    sent = []

    async def send(message) -> None:
        sent.append(message)

    async def receive() -> dict:
        return {"type": "http.request"}

    raw = [(name.encode(), value.encode()) for name, value in headers.items()]
    await app({"type": "http", "scheme": "http", "method": method, "path": path, "headers": raw}, receive, send)
    return sent[0]["status"]


def test_commands_send_only_the_routes_of_one_node_to_their_own_node() -> None:
    declared = {path for (_, _, scope), paths in RULES.items() if scope == "node" for path in paths.split()}
    assert declared == NODE_ROUTES


@pytest.mark.sweep
@pytest.mark.parametrize("host", ["localhost", "foreign.example"])
@pytest.mark.parametrize("http_read", ["open", "token"])
async def test_every_route_against_every_credential(
    http_read: str, host: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    apps = []
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(http_setup, "build", lambda *args, **kwargs: apps.append(build(*args, **kwargs)) or apps[0])
    async with Node(Config(port=0, workers=0, http_read=http_read)) as node:
        async with httpx.AsyncClient(
            base_url=f"http://{node.ready['http']}", headers={"host": host}, timeout=60, verify=False
        ) as client:
            credentials = await credentials_of(node, client)
        (app,) = apps
        assert routes_of(app) == app._app.app.routes, "a mounted app would hide its routes from this test"
        served = {("GET", "/v1/models"), ("GET", "/v1/models/{name}"), *(("POST", f"/v1/{p}") for p in PATHS.values())}
        for route in routes_of(app):
            served |= {(method, re.sub(r":\w+}", "}", route.path)) for method in (route.methods or {"GET"}) - {"HEAD"}}
            monkeypatch.setattr(route, "app", json_response("reached"))  # POST /leave must not stop the node
        rules = {(method, path): rule for (rule, method, _), paths in RULES.items() for path in paths.split()}
        assert served == rules.keys(), "decide who may use each route and its scope, and list it in RULES"

        rules |= {("HEAD", path): rule for (method, path), rule in rules.items() if method == "GET"}
        for (method, path), rule in rules.items():
            is_open = rule == "public" or (rule == "read" and http_read == "open")
            for kind, headers in credentials.items():
                if (host == "localhost" or kind in VALID) if is_open else kind in ALLOWED[rule]:
                    expected = {200, 400, 404} if rule == "models" else {200}
                elif kind in ("personal", "reader"):
                    expected = {403}
                elif host == "localhost" or ("authorization" in headers and not is_open):
                    expected = {401}
                else:
                    expected = {401} if kind in VALID and rule != "models" else {421}
                status = await status_of(app, method, re.sub(r"{\w+}", "x", path), {"host": host, **headers})
                assert status in expected, (method, path, kind)
