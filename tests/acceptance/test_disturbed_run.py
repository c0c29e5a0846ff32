"""A detached DSPy run meets six faults in turn, and still ends with the right score and the right bill."""

from __future__ import annotations

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import pytest

import meshnode
from meshnode.models.limits.spend_records import GetSpend
from meshnode.models.limits.spend_replication import CombinedSpend
from tests.acceptance.user_machines import home_of
from tests.e2e.conftest import Cluster, RunningNode, get
from tests.e2e.conftest import cluster as cluster
from tests.meshnode.models.stub import RecordedRequest, Stub, Write, completion, silence, whole
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(900)

ROWS = 2000
NO_CREDIT = {
    "message": "You exceeded your current quota, please check your plan and billing details.",
    "type": "insufficient_quota",
    "code": "insufficient_quota",
}


class Services:
    """A model that bills a cent for each response, and a retriever. A fault begins at a number of billed responses."""

    def __init__(self) -> None:
        self.billed = 0
        self.held = 0
        self.answered: set[str] = set()
        self.faults: list[tuple[int, str]] = []

    @property
    def fault(self) -> str | None:
        return self.faults[0][1] if self.faults and self.billed >= self.faults[0][0] else None

    async def model(self, request: RecordedRequest, write: Write) -> None:
        if self.fault == "hung":
            return await silence(request, write)
        if request.method == "GET":
            return await whole(200, {"data": [{"id": "gpt"}]})(request, write)
        if self.fault == "no credit":
            return await whole(429, {"error": NO_CREDIT})(request, write)
        fault = self.fault
        self.billed += 1  # whether or not the caller stays for the response
        self.held += 1
        try:
            while fault == self.fault and fault in ("slow at the pause", "slow at the kill"):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        finally:
            self.held -= 1
        [passage] = re.findall(r"passage (\d+)", request.body.decode())
        self.answered.add(passage)
        answer = "yes" if int(passage) % 4 else "no"
        is_xml = b"<answer>" in request.body  # DSPy's default format depends on its version
        text = f"<answer>{answer}</answer>" if is_xml else f"[[ ## answer ## ]]\n{answer}\n\n[[ ## completed ## ]]"
        return await completion(text)(request, write)

    async def search(self, request: RecordedRequest, write: Write) -> None:
        found = whole(200, f"passage {request.path.partition('=q')[2]}".encode())
        await (whole(404, b"no such index") if self.fault == "dead retriever" else found)(request, write)


def requests_known_to(node: RunningNode, client: meshnode.BlockingMesh, run: str) -> int:
    """Return how many of a run's requests this node could still report if all other nodes died."""
    request = client._node.mesh.request(node.ready["node_id"], CombinedSpend(GetSpend("run", only=run)), timeout_s=30)
    return sum(one.calls for one in client._run(request))


async def test_a_disturbed_run_has_the_right_score_and_bill(cluster: Cluster, tmp_path: Path) -> None:
    services, data, models = Services(), tmp_path / "dev.jsonl", tmp_path / "models.toml"
    data.write_text("".join(json.dumps({"question": f"q{n}", "answer": "yes"}) + "\n" for n in range(ROWS)))

    def command(*arguments: str) -> Any:
        return cluster.json(*arguments, "--node", "c")

    def status() -> Any:
        return get(cluster.nodes[-1].http, "/detached-runs/last")

    def survive(fault: str, reason: str) -> None:
        """Wait until the run has noticed a fault, then end the fault."""
        wait_until(lambda: services.fault == fault and re.search(reason, status()["reason"]), f"the reason for {fault}")
        assert (status()["status"], status()["failed"]) == ("running", 0)
        services.faults.pop(0)

    def wait_for_held_requests(fault: str) -> None:
        wait_until(lambda: services.fault == fault and services.held >= 4, f"requests that are {fault}")

    def scenario(model_url: str, search_url: str, webhook: Stub) -> None:
        models.write_text(f'[models.gpt]\nbase = "{model_url}"\nprice_input = 0\nprice_output = 5000\n')
        for name in "abc":
            cluster.environment |= home_of(tmp_path, name) | {"SEARCH_URL": search_url}
            options = ("--workers", "1", "--models", str(models))
            cluster.start(
                name, *(one.seed for one in cluster.nodes), app="tests.acceptance.rag_app:app", arguments=options
            )
        cluster.wait_for_voters(*cluster.nodes)
        evaluation = ("eval", "rag", str(data), "--metric", "exact", "--detach")
        command(*evaluation)
        undisturbed = command("runs", "wait", "last")
        assert (undisturbed["score"], undisturbed["failed"]) == (75.0, 0)

        services.billed, services.answered = 0, set()
        faults = ("hung", "no credit", "dead retriever", "slow at the pause", "slow at the kill")
        services.faults = [(300 * number, fault) for number, fault in enumerate(faults, 1)]
        command("models", "limit", "gpt", "--requests-per-minute", "60")
        cluster.json(*evaluation, "--timeout", "8", "--budget-usd", "500", "--notify", webhook.base, "--node", "a")
        wait_until(lambda: "60 a minute" in status()["reason"], "the rate limit as the reason")
        wait_until(lambda: status()["done"] >= 30, "a wait that is longer than the timeout")
        command("models", "limit", "gpt", "--end")

        survive("hung", "outage")
        survive("no credit", "outage.*(quota|credit)")
        survive("dead retriever", "outage.*404")

        wait_for_held_requests("slow at the pause")
        command("runs", "pause", "last")
        services.faults.pop(0)
        paused = json.loads(cluster.meshnode("runs", "wait", "last", "--json", "--node", "c", check=False).stdout)
        assert (paused["status"], paused["failed"]) == ("paused", 0)
        assert paused["spent_usd"] == pytest.approx(services.billed / 100, rel=0.02)
        wait_until(lambda: webhook.asked, "the message about the pause")

        with meshnode.connect(cluster.nodes[-1].seed) as client:
            command("runs", "resume", "last")
            wait_for_held_requests("slow at the kill")
            wait_until(lambda: status()["status"] == "running", "a coordinator")
            [coordinator] = [one for one in cluster.nodes if one.ready["name"] == status()["owner"]]
            # A kill also takes the spend records that are not copied yet, and a faster machine has more of them.
            survivor = next(one for one in cluster.nodes if one is not coordinator)
            wait_until(
                lambda: requests_known_to(survivor, client, paused["run"]) >= services.billed - services.held,
                "a copy of the coordinator's spend records",
            )
            # Likewise the rows that are not stored yet, of which a slower disk has more.
            wait_until(lambda: status()["done"] >= len(services.answered) - ROWS // 100, "stored rows")
            coordinator.kill()
            services.faults.pop(0)

        result = command("runs", "wait", "last")
        assert (result["score"], result["failed"]) == (undisturbed["score"], 0)
        assert [row["prediction"] for row in result["results"]] == [row["prediction"] for row in undisturbed["results"]]
        assert result["spent"]["usd"] == pytest.approx(services.billed / 100, rel=0.02)
        assert services.billed < 1.05 * ROWS, "little was paid for twice"
        wait_until(lambda: webhook.asked[-1].json["event"] == "done", "the message about the end")
        assert [one.json["event"] for one in webhook.asked] == ["paused", "done"]

    async with Stub(services.model) as model, Stub(services.search) as search, Stub(whole(200, b"ok")) as webhook:
        await asyncio.to_thread(scenario, model.base, search.base, webhook)
