"""Fixtures for detached runs on in-process nodes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from meshnode.detached import ownership, redundancy
from tests.meshnode.detached.lab import Lab
from tests.meshnode.nodes import Nodes


@pytest.fixture
def lab(nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lab]:
    for module, name in ((ownership, "TICK_S"), (redundancy, "SWEEP_S"), (redundancy, "LOST_S")):
        monkeypatch.setattr(module, name, 0.1)
    lab = Lab(nodes, tmp_path)
    yield lab
    lab.gate.set()
