"""A partition during demo selection causes local fallbacks, which a later round replaces."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.meshnode.optimization.demos.app import examples
from tests.netns.conftest import MORE, Lab, in_lab
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.xdist_group("netns")]

TIMEOUT_S = 120  # reached on failure only


@pytest.fixture
def four(tmp_path: Path) -> Iterator[Lab]:
    with in_lab(tmp_path, "local", MORE) as lab:
        lab.environment |= {
            "MESHNODE_APP": "tests.meshnode.optimization.demos.app:app",
            "MESHNODE_WORKERS": "1",
            "DEMOS_DELAY_S": "0.05",
            "DEMOS_HOLD": str(tmp_path / "hold"),
        }
        lab.start_all()
        yield lab


class SelectCommand:
    """A running `meshnode demos select` command."""

    def __init__(self, lab: Lab, host: str, deadline_s: int, number: int = 0) -> None:
        self._stderr = lab.folder / f"{host}-{number}.told"
        self._stdout = lab.folder / f"{host}-{number}.said"
        self.proof = lab.folder / f"{host}-{number}.proof"
        data = lab.folder / "data.jsonl"
        data.write_text("".join(json.dumps(example) + "\n" for example in examples(16)))
        arguments = ("demos", "select", "color", str(data), "-k", "2", "--json", "--deadline", str(deadline_s))
        self._process = lab.open(host, *arguments, "--out", str(self.proof), output=self._stdout, errors=self._stderr)

    def stderr(self) -> str:
        return self._stderr.read_text()

    def result(self) -> Any:
        try:
            code = self._process.wait(TIMEOUT_S)
        finally:
            self._process.kill()
            self._process.wait()
        assert code == 0, self.stderr()
        return json.loads(self._stdout.read_text())


def test_partition_causes_local_selection_until_a_new_round(four: Lab) -> None:
    held = 0
    hold = four.folder / "hold"

    def round_started() -> SelectCommand | None:
        nonlocal held
        held += 1
        hold.touch()  # delays scoring, so that the cut comes before the decision
        choosing = SelectCommand(four, "a", 8, held)
        wait_until(lambda: re.search("candidates: |selecting locally: ", choosing.stderr()), "a to begin")
        if "selecting locally: " not in choosing.stderr():
            return choosing
        hold.unlink()
        choosing.result()  # not all programs were known there yet
        return None

    within_a = wait_until(round_started, "a round of four", TIMEOUT_S)
    for host in ("a", "b"):
        four.cut_both_ways(host, "c", "d")
    hold.unlink()
    within_c = SelectCommand(four, "c", 8)
    for side in (within_a.result(), within_c.result()):
        assert side["decided"] == "local"
        assert side["reason"]
        assert side["proof"] is None
        assert len(side["demos"]) == 2
    assert "selecting locally: " in within_a.stderr()
    four.heal()
    wait_until(four.converged, "both sides to meet again", TIMEOUT_S)

    def decided() -> SelectCommand | None:
        nonlocal held
        held += 1
        choosing = SelectCommand(four, "c", 30, held)
        return choosing if choosing.result()["decided"] == "mesh" else None

    again = wait_until(decided, "a round of the whole mesh", TIMEOUT_S)
    assert len(json.loads(again.proof.read_text())["validators"]) == 4
    checked = four.meshnode("d", "demos", "verify", str(again.proof))
    assert checked.returncode == 0, checked.stderr
    assert checked.stdout.startswith("the proof is valid: 2 demos")
