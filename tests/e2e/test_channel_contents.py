"""Each channel carries what docs/protocols.md says, and those who depend on the real-time channel do not poll."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import msgspec
import pytest

from channels.transport import CHANNEL_NAMES, Incoming, Reply
from consensus.machines.ledger import Rules
from meshnode.core.live.messages import Message, Value
from meshnode.core.live.service import COMMANDS
from meshnode.detached import live_status
from meshnode.models.limits.quota_waiters import WAITERS
from meshnode.node.core.dispatch import Dispatch
from tests.e2e.live_mesh import live_mesh
from tests.support.waiting import until

DOCS = Path(__file__).parents[2] / "docs/protocols.md"


def documented() -> set[tuple[str, str]]:
    rows = re.findall(r"^\| (\w+) \|[^|]+\| `([\w.]+)` \|", DOCS.read_text(), re.MULTILINE)
    return {(channel, re.sub(r"\.[A-Z]+", "", name)) for channel, name in rows}


@pytest.mark.slow
async def test_channels_carry_what_the_manual_lists(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    received: Counter[tuple[str, str]] = Counter()
    handle = Dispatch.handle

    def record(self: Dispatch, incoming: Incoming) -> Reply:
        if incoming.command not in COMMANDS.values():
            received[incoming.channel, incoming.command] += 1
        elif isinstance(message := msgspec.msgpack.decode(incoming.body, type=Message), Value) and message.body:
            received[incoming.channel, re.sub(r"^(mesh\.run|app)\..*", r"\1", message.topic)] += 1
        return handle(self, incoming)

    monkeypatch.setattr(Dispatch, "handle", record)
    monkeypatch.setattr(live_status, "FETCH_S", 3600.0)  # progress must arrive without being requested
    async with live_mesh(tmp_path) as mesh:
        await mesh.other.variables.register("n", int, 1)
        assert not any(one.status()["channels"]["real_time"]["sent"] for one in (mesh.worker, mesh.viewer, mesh.other))

        mesh.responses.release()
        await mesh.viewer.models.chat("m", "a first request makes the viewer watch the endpoint")
        mesh.open_dashboard()
        asking = mesh.spawn(mesh.other.models.chat("m", "hello"))
        await until(lambda: mesh.routed_load() == mesh.shown("models", "in_flight") == 1, "another node's request")
        mesh.responses.release()
        await asking
        await until(lambda: mesh.routed_load() == mesh.shown("models", "in_flight") == 0, "its end")

        await mesh.start_run(rows=3)
        await until(lambda: mesh.shown("members", "busy", name="worker"), "a busy slot")
        for done in (1, 2):
            mesh.finish_row()
            await until(lambda done=done: mesh.waiting["status"]["done"] == done, "`runs wait` to show the row")
            await until(lambda done=done: mesh.shown("detached", "done") == mesh.shown("evaluations", "done") == done)
        assert mesh.waiting["status"]["score"] == mesh.shown("evaluations", "score") == 100
        mesh.finish_row()
        await until(lambda: "result" in mesh.waiting and mesh.shown("detached", "status") == "done", "the end")

        with mesh.viewer.live.subscribe("best") as updates:
            mesh.worker.live.publish("best", 0.9)
            assert (await updates.get(60)).value == 0.9

        await mesh.worker.models.limits.set("model m", Rules(parallel=1))
        waiters: list[object] = []
        mesh.viewer.mesh.live.watch(WAITERS, lambda _, counts: waiters.append(counts))
        for prompt in ("takes the quota", "waits"):
            mesh.spawn(mesh.worker.models.chat("m", prompt))
        await until(lambda: waiters and received["coordination", "mesh.models.spend.store"], "waiters and spend")

    assert documented() - received.keys() == set()
    assert {channel for channel, _ in documented()} == set(CHANNEL_NAMES)
    assert {one for one in received if one[0] == "real_time"} <= documented()
    assert not received["telemetry", "mesh.observe.look"], "the dashboard polled a node"
