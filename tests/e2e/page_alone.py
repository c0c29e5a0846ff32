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
QUIET = {"/advice": [], "/models/spent": [], "/models/limits": {"limits": [], "waiting": {}}, "/data/runs": []}


def member(name: str, state: str = "alive", **more: Any) -> dict[str, Any]:
    """Build a member entry for `/events`, using the name as its ID."""
    told = {"name": name, "node_id": name, "state": state, "address": "h:1", "role": "node", "tags": {}, "programs": []}
    return {**told, "slots": 8, "busy": 0, "release": "1", "app": "", **more}


def glance(name: str, at_s: float, **more: Any) -> dict[str, Any]:
    """Build a node status whose counters grow with `at_s`."""
    counts = {"sent": at_s * 50, "received": 1, "bytes_sent": 1, "bytes_received": 1, "dropped": 0, "queued": 0}
    traffic = {**counts, "in_flight": 0, "rtt_s": 0.001, "rtt_max_s": 0.002}
    agreed = {"leader": "alpha", "term": 3, "commit_index": 9, "applied_index": 9, "voters": ["alpha"], "learners": []}
    load = {"slots": 8, "busy": 0, "memory_bytes": 6e7, "cpu_s": 1.0, "evaluations": [], "health": {}}
    told = {
        "name": name,
        "node_id": name,
        "at_s": at_s,
        "serving": True,
        "links": [],
        "channels": {"inference": traffic},
    }
    return {**told, **agreed, **load, **more}


def variable(name: str, value: Any, kind: str = "str") -> dict[str, Any]:
    """Build an entry of the `variables` section."""
    bounds = {"ge": None, "le": None, "choices": [], "description": ""}
    return {"name": name, "value": value, "type": kind, "version": 1, **bounds}


def show(
    page: Page,
    sections: dict[str, Any],
    answers: dict[str, Any] | None = None,
    refusals: dict[str, int] | None = None,
    path: str = "/",
) -> None:
    """Open the dashboard with `sections` as the mesh status.

    `answers` maps paths to JSON responses; `refusals` maps paths to error statuses.
    """
    told = {"hello": {"name": "alpha", "node_id": "alpha", "mesh_id": "m", "edits": False}, **sections}
    known = {**QUIET, **(answers or {})}

    def answer(route: Route) -> None:
        asked = urlsplit(route.request.url).path
        if asked == "/events":
            route.fulfill(content_type="text/event-stream", body=f"retry: 600000\ndata: {json.dumps(told)}\n\n")
        elif refusals and asked in refusals:
            route.fulfill(status=refusals[asked], json={"error": {"code": "refused", "message": "no"}})
        elif asked in known:
            route.fulfill(json=known[asked])
        else:
            name, media_type = _FILES["/runs" if asked.startswith("/runs/") else asked]
            route.fulfill(content_type=media_type, body=(files("meshnode.server") / "dashboard" / name).read_bytes())

    page.route(f"{ADDRESS}/**", answer)
    page.goto(f"{ADDRESS}{path}")
    if path == "/":
        page.wait_for_function("state.hello")


def tell(page: Page, sections: dict[str, Any]) -> None:
    """Push an update to the open dashboard."""
    page.evaluate("sections => take(sections)", sections)
