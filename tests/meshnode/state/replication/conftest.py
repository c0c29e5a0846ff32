"""Fixtures that speed up voter reconciliation and lengthen timeouts."""

from __future__ import annotations

import pytest

from meshnode.state.replication import voter_manager
from meshnode.state.replication.service import Replication
from meshnode.state.variables import Variables
from tests.meshnode.nodes import PATIENCE_S


@pytest.fixture(autouse=True)
def looked_at_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reconcile often, since promoting a joiner takes several rounds."""
    monkeypatch.setattr(voter_manager, "RECONCILE_INTERVAL_S", 0.05)


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow time for several elections on a busy machine."""
    for write in (Variables.set, Variables.cas, Variables.register, Variables.unregister):
        monkeypatch.setitem(write.__kwdefaults__ or {}, "timeout_s", PATIENCE_S)
    for wait in (Replication.barrier, Replication.synced, Replication.reach, Replication.propose):
        monkeypatch.setattr(wait, "__defaults__", (PATIENCE_S,))
