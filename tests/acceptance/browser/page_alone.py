"""Serves the dashboard to a real browser with mocked node responses."""

from __future__ import annotations

import json
from importlib.resources import files
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from meshnode.server.routes.dashboard import _FILES

if TYPE_CHECKING:
    from playwright.sync_api import Page, Route

ADDRESS = "http://page.test"
#: Default responses for the routes that the dashboard polls.
DEFAULT_RESPONSES = {
    "/advice": [],
    "/models/spent": [],
    "/models/limits": {"limits": [], "waiting": {}},
    "/data/runs": [],
    "/sign-in": {"actor": None},
}


def member(name: str, state: str = "alive", **more: Any) -> dict[str, Any]:
    """Build a member entry for `/events`, using the name as its ID."""
    fields = {
        "name": name,
        "node_id": name,
        "state": state,
        "address": "h:1",
        "role": "node",
        "tags": {},
        "programs": [],
    }
    return {**fields, "slots": 8, "busy": 0, "release": "1", "app": "", **more}


def node_status(name: str, at_s: float, **more: Any) -> dict[str, Any]:
    """Build a node status whose counters grow with `at_s`."""
    counts = {"sent": at_s * 50, "received": 1, "bytes_sent": 1, "bytes_received": 1, "dropped": 0, "queued": 0}
    traffic = {**counts, "in_flight": 0, "rtt_s": 0.001, "rtt_max_s": 0.002}
    agreed = {"leader": "alpha", "term": 3, "commit_index": 9, "applied_index": 9, "voters": ["alpha"], "learners": []}
    load = {"slots": 8, "busy": 0, "memory_bytes": 6e7, "cpu_s": 1.0, "evaluations": [], "health": {}}
    fields = {
        "name": name,
        "node_id": name,
        "at_s": at_s,
        "serving": True,
        "links": [],
        "channels": {"inference": traffic},
    }
    return {**fields, **agreed, **load, **more}


def variable(name: str, value: Any, kind: str = "str") -> dict[str, Any]:
    """Build an entry of the `variables` section."""
    bounds = {"ge": None, "le": None, "choices": [], "description": ""}
    return {"name": name, "value": value, "type": kind, "version": 1, **bounds}


def listed_run(name: str, **more: Any) -> dict[str, Any]:
    """Build an entry of `/data/runs`, using the name as its ID and program."""
    fields = {"run_id": name, "program": name, "kind": "evaluation", "state": "done", "standing": "done", "created": 1}
    return {**fields, "score": None, "examples": None, "node": "alpha", "node_name": "alpha", **more}


def show(
    page: Page,
    sections: dict[str, Any],
    responses: dict[str, Any] | None = None,
    refusals: dict[str, int] | None = None,
    path: str = "/",
) -> None:
    """Open the dashboard with `sections` as the mesh status.

    `responses` maps paths, optionally with their first parameter, to JSON responses.
    `refusals` maps paths to error statuses.
    """
    fields = {"hello": {"name": "alpha", "node_id": "alpha", "mesh_id": "m", "edits": False}, **sections}
    known = {**DEFAULT_RESPONSES, **(responses or {})}

    def respond(route: Route) -> None:
        url = urlsplit(route.request.url)
        specific = f"{url.path}?{url.query.partition('&')[0]}"
        requested = specific if specific in known else url.path
        if requested == "/events":
            route.fulfill(content_type="text/event-stream", body=f"retry: 600000\ndata: {json.dumps(fields)}\n\n")
        elif refusals and requested in refusals:
            route.fulfill(status=refusals[requested], json={"error": {"code": "refused", "message": "no"}})
        elif requested in known:
            route.fulfill(json=known[requested])
        else:
            name, media_type = _FILES["/runs" if requested.startswith("/runs/") else requested]
            route.fulfill(content_type=media_type, body=(files("meshnode.server") / "dashboard" / name).read_bytes())

    page.route(f"{ADDRESS}/**", respond)
    page.goto(f"{ADDRESS}{path}")
    if path in ("/", "/mesh"):
        page.wait_for_function("state.hello && !frame")  # received and drawn


def push_update(page: Page, sections: dict[str, Any]) -> None:
    """Push an update to the open dashboard, and wait until it is drawn."""
    page.evaluate("sections => take(sections)", sections)
    page.wait_for_function("!frame")


OFFER = {
    "model": "small",
    "node_id": "alpha",
    "state": "ok",
    "in_flight": 0,
    "places": 4,
    "first_token_ms": 0,
    "tokens_s": 0,
    "answered": 0,
    "failed": 0,
}
