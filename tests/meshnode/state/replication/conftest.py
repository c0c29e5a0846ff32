"""Replication that is quick to place its voters, and tests that are patient with it."""

from __future__ import annotations

import pytest

from meshnode.state.replication import voter_manager
from meshnode.state.replication.service import Replication
from meshnode.state.variables import Variables
from tests.meshnode.nodes import PATIENCE_S


@pytest.fixture(autouse=True)
def looked_at_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Joiners learn and vote in several steps, one at each look."""
    monkeypatch.setattr(voter_manager, "PLACE_EVERY_S", 0.05)


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine may elect a leader more than once before it has written: what tests ask for has that time."""
    for write in (Variables.set, Variables.cas, Variables.register, Variables.unregister):
        monkeypatch.setitem(write.__kwdefaults__ or {}, "timeout_s", PATIENCE_S)
    for wait in (Replication.barrier, Replication.synced, Replication.reach, Replication.propose):
        monkeypatch.setattr(wait, "__defaults__", (PATIENCE_S,))
