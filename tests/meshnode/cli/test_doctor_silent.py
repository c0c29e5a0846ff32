"""`doctor` and `advice` with unresponsive nodes or no quorum."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from meshnode.cli.doctor import command as doctor
from meshnode.cli.doctor import models as doctor_models
from meshnode.core.host.node_registry import LocalNode
from meshnode.errors import Unreachable
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.cli.terminal import in_a_terminal
from tests.meshnode.server.standin import StandIn

PROBLEM = "no leader: 1 of 3 voters is up; waiting for beta, gamma"


def test_unresponsive_nodes_are_probed_concurrently_and_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = [LocalNode(f"{name}:1", "token", name=name, pid=number) for number, name in enumerate("abc", 1)]
    together = threading.Barrier(len(nodes))

    def get(node: LocalNode, path: str, *, timeout_s: float) -> Any:
        assert path == "/health"
        assert timeout_s <= 5
        together.wait(60)  # fails if the probes are sequential
        raise Unreachable(f"{node.http} did not respond within 5 s; see its log")

    monkeypatch.setattr(doctor, "running", lambda: nodes)
    monkeypatch.setattr(doctor, "get", get)
    found = list(doctor._check_local_nodes(None, None))
    assert [(one.check, one.ok) for one in found] == [("a", False), ("b", False), ("c", False)]
    assert "kill -CONT 2" in found[1].advice


def test_a_model_that_waits_for_a_leader_is_not_blamed(monkeypatch: pytest.MonkeyPatch) -> None:
    models = [{"node_id": "1", "model": "tiny", "node": "alpha"}, {"node_id": "1", "model": "free", "node": "alpha"}]
    responses = {
        "/models": models,
        "/members": [{"node_id": "1", "state": "alive"}],
        "/health": {"components": {"consensus": {"status": "degraded", "problem": PROBLEM}}},
    }

    def post(node: LocalNode, path: str, query: list[tuple[str, str]], *, timeout_s: float) -> Any:
        assert timeout_s <= 5
        if query == [("1", "tiny")]:
            raise Unreachable(f"{node.http} did not respond within 5 s")
        return [{"model": "free", "node": "alpha", "status": 200, "error": "", "took_s": 0.1}]

    monkeypatch.setattr(doctor_models, "get", lambda node, path: responses[path])
    monkeypatch.setattr(doctor_models, "post", post)
    tiny, free = doctor_models.check_models([LocalNode("h:1", "token", name="alpha")])
    assert (tiny.check, tiny.ok, tiny.found) == ("model tiny at alpha", False, PROBLEM)
    assert "start its model server" not in tiny.advice
    assert free.ok


def test_losing_the_leader_during_a_probe_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    parts = iter([{"status": "ok"}, {"status": "degraded", "problem": PROBLEM}])

    def get(_: LocalNode, path: str) -> Any:
        if path == "/health":
            return {"components": {"consensus": next(parts)}}
        return [{"node_id": "1", "model": "tiny", "node": "alpha", "state": "alive"}]

    silent = {"model": "tiny", "node": "alpha", "status": 0, "error": "no reply from 1 on inference in the time given"}
    monkeypatch.setattr(doctor_models, "get", get)
    monkeypatch.setattr(doctor_models, "post", lambda *_, **__: [silent])
    (found,) = doctor_models.check_models([LocalNode("h:1", "token", name="alpha")])
    assert (found.ok, found.found) == (False, PROBLEM)


async def test_doctor_health_and_advice_name_the_missing_voters(meshnode: CommandLine, node: StandIn) -> None:
    node.components = {"consensus": {"status": "degraded", "term": 2, "problem": PROBLEM}}
    (row,) = [line for line in (await meshnode.run("doctor")).out.splitlines() if "consensus" in line]
    assert PROBLEM in row
    assert PROBLEM in (await meshnode.run("health")).out
    outcome = await meshnode.run("advice")
    assert PROBLEM in outcome.err
    assert "no changes are needed" not in outcome.err


def test_a_host_name_that_does_not_resolve_is_no_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "_resolve", lambda _: "name or service not known")
    assert [one.is_clean for one in doctor._check_host() if one.check == "own name"] == [True]


def test_a_taken_base_port_is_a_problem_that_fits_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    part = {"status": "ok", "cannot_relay": "another process uses the TCP port"}
    check = doctor._check_component("a-long-host-name-1f2e: network", part, "a:7700")
    monkeypatch.setattr(doctor, "_check_local_nodes", lambda *_: [check])
    shown = in_a_terminal(doctor.doctor, monkeypatch)
    assert max(map(len, shown.splitlines())) <= 80
    assert f"PROBLEM {check.check}: {check.found} -> {check.advice}" in " ".join(shown.split())
    assert "--port 7710" in check.advice
