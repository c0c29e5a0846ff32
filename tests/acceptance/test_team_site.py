"""One server, two laptops and two rented boxes, each behind its own NAT: 80 ms each way, and only TCP 7700 gets out."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.acceptance.site_app import MODEL_PORT
from tests.netns.site import Site, open_site
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(900)]

SERVER, LAPTOPS, BOXES = "a", ("laptop1", "laptop2"), ("box1", "box2")
EVERYONE = (SERVER, *LAPTOPS, *BOXES)
APP = ("--app", "tests.acceptance.site_app:app")
EXAMPLES = 6
MODELS = f"""
[models.m]
base = "http://127.0.0.1:{MODEL_PORT}/v1"
price_input = 1000
price_output = 1000
budget_usd = 50
budget_per = "ever"
"""


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with open_site(tmp_path, "lan") as site:
        site.delay(SERVER, 80)
        for number, host in enumerate((*LAPTOPS, *BOXES), 11):
            site.add_nat(host, f"10.77.0.{number}", forwards="-p tcp --syn --dport 7700")
        site.spawn("box1", sys.executable, "-m", "tests.acceptance.site_app")
        (tmp_path / "models.toml").write_text(MODELS)
        rows = (json.dumps({"question": f"q{number}", "answer": "yes"}) for number in range(EXAMPLES))
        (tmp_path / "dev.jsonl").write_text("\n".join(rows))
        yield site


class Team:
    """Does a round of work, and checks that it builds on all earlier rounds."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._round = 0
        self._spent_usd = 0.0

    def works(self, host: str, other: str) -> None:
        with ThreadPoolExecutor(3) as pool:
            steps = (
                pool.submit(self._variables, host, other),
                pool.submit(self._evaluation, host),
                pool.submit(self._model, other),
            )
            for step in steps:
                step.result()
        self._spent_usd = wait_until(lambda: (spent := self._spend()) > self._spent_usd and spent, "the spend to grow")

    def _variables(self, writer: str, reader: str) -> None:
        def read() -> int:
            return int(self._site.succeed(reader, "vars", "get", "round", "--consistency", "linearizable"))

        assert read() == self._round
        self._round += 1
        self._site.succeed(writer, "vars", "set", "round", str(self._round))
        assert read() == self._round

    def _evaluation(self, host: str) -> None:
        def scores_fully() -> bool:
            examples = str(self._site.lab.folder / "dev.jsonl")
            result = json.loads(self._site.succeed(host, "eval", "qa", examples, "--metric", "exact", "--json"))
            return bool(result["score"] == 100)

        wait_until(scores_fully, f"a complete evaluation on {host}")

    def _model(self, host: str) -> None:
        assert self._site.succeed(host, "ask", "m", "Anyone there?").strip() == "yes"

    def _spend(self) -> float:
        (limit,) = self._site.lab.ask(SERVER, "/models/limits")["limits"]
        assert limit["budget_usd"] == 50
        return sum(row["usd"] for row in self._site.lab.ask(SERVER, "/models/spent?by=model"))


def test_the_mesh_recovers_from_sleep_nat_expiry_and_a_server_restart(site: Site) -> None:
    lab, team = site.lab, Team(site)
    site.start_and_wait(SERVER, *APP)
    for host in (*LAPTOPS, *BOXES):
        models = ("--models", str(lab.folder / "models.toml")) if host == "box1" else ()
        site.start(host, *APP, "--seed", "10.77.0.1:7700", *models)
    for host in (*LAPTOPS, *BOXES):
        lab.wait_started(host)
    site.wait_together(*EVERYONE)
    wait_until(lambda: site.network(SERVER)["relaying_for"] == 4, "the server to relay for all others")
    assert min(member["round_trip_s"] or 1 for member in lab.members(SERVER).values()) > 0.1, "no delay"
    team.works("laptop1", "box2")

    for laptop in LAPTOPS:
        site.sleep(laptop)
    wait_until(lambda: {lab.states(SERVER)[laptop] for laptop in LAPTOPS} == {"dead"}, "the laptops to be missed")
    team.works("box2", SERVER)
    for laptop in LAPTOPS:
        site.expire_nat(laptop)
        site.wake(laptop)
    site.wait_together(*EVERYONE)
    team.works("laptop2", "laptop1")

    def sessions_lost() -> list[int]:
        return [(lab.folder / f"{box}.log").read_text().count("lost the relay") for box in BOXES]

    before = sessions_lost()
    for box in BOXES:
        site.expire_nat(box)
    wait_until(lambda: all(map(int.__gt__, sessions_lost(), before)), "the boxes to notice")
    team.works("box2", "laptop1")

    site.kill(SERVER)
    site.start_and_wait(SERVER, *APP)
    site.wait_together(*EVERYONE)
    team.works("laptop1", "box2")
    assert lab.ask(SERVER, "/status")["voters"] == [lab.members(SERVER)[SERVER]["node_id"]]
