"""An evaluation across a link on which one example takes longer than the heartbeat and the task's timeout."""

from __future__ import annotations

import base64
import json
import random
from pathlib import Path

import pytest

from tests.netns.conftest import ADDRESS, PORT, in_lab, ip

pytestmark = [pytest.mark.netns, pytest.mark.xdist_group("netns")]


def test_a_large_example_and_its_result_cross_one_megabit(tmp_path: Path) -> None:
    picture = base64.b64encode(random.randbytes(900_000)).decode()
    dataset = tmp_path / "dev.jsonl"
    dataset.write_text(json.dumps({"picture": picture, "answer": str(len(picture))}))
    with in_lab(tmp_path, "lan", ("a", "b")) as lab:
        lab.start("a", options=("--app", "tests.netns.picture_app:app"))
        lab.wait_started("a")
        for host in lab.names:
            shape = ["tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", "1mbit", "burst", "16kb"]
            ip("netns", "exec", lab.namespace(host), *shape, "latency", "400ms")
        seed = f"{ADDRESS['a']}:{PORT}"
        done = lab.meshnode("b", "eval", "mirror", str(dataset), "--metric", "exact", "--timeout", "5", "--seed", seed)
        assert done.returncode == 0, done.stderr
        assert "100.00" in done.stdout
        assert "dead" not in (tmp_path / "a.log").read_text()
