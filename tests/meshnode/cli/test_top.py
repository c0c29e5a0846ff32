"""Renders `meshnode top` from status sections."""

from __future__ import annotations

import io
from typing import Any

from rich.console import Console

from meshnode.cli.monitoring.top import TopView


def drawn(members: list[dict[str, Any]], variables: list[dict[str, Any]], **sections: Any) -> list[str]:
    view = TopView()
    view.update({"hello": {"name": "alpha"}, "members": members, "variables": variables, "changes": [], **sections})
    out = io.StringIO()
    Console(file=out, width=100).print(view.render())
    return out.getvalue().splitlines()


def test_a_dead_node_has_no_tasks() -> None:
    common = {"role": "node", "slots": 8, "busy": 8, "release": "1", "app": ""}
    members = [
        {"name": name, "node_id": name, "state": state, "address": f"127.0.0.1:{port}", **common}
        for name, state, port in (("alpha", "alive", 1), ("gamma", "dead", 2))
    ]
    tasks = {line.split()[0]: line.split()[2] for line in drawn(members, []) if "127.0.0.1" in line}
    assert tasks == {"alpha": "8/8", "gamma": "-"}


def test_long_values_are_truncated() -> None:
    lines = drawn([], [{"name": "prompt", "value": "word " * 612, "type": "str", "version": 1}])
    assert sum("word" in line for line in lines) == 1


def test_a_failure_reason_is_not_labeled_as_a_certificate() -> None:
    failed = {"program": "qa", "id": "r1", "phase": "failed", "validators": [], "candidates": 0}
    lines = drawn([], [], rounds=[failed | {"certificate": None, "reason": "no demos"}])
    assert [line.split()[-1] for line in lines if "demo round" in line] == ["outcome"]
