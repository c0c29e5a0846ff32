"""Fixtures for jobs on in-process nodes."""

import pytest

from meshnode.detached import earlier_formats, ownership
from meshnode.jobs import job_secrets
from meshnode.state.replication import replica
from tests.meshnode.jobs.lab import Lab


@pytest.fixture
def lab(nodes, tmp_path, monkeypatch):
    monkeypatch.setattr(ownership, "TICK_S", 0.1)
    monkeypatch.setattr(job_secrets, "SWEEP_S", 0.1)
    return Lab(nodes, tmp_path)


@pytest.fixture(params=[7, 6])
def accounts_format(request, monkeypatch):
    """The state format that a budget leads to. In format 6, nodes open and remove the accounts."""
    if request.param == 6:
        monkeypatch.setattr(replica, "gives_budget", lambda _: False)
        monkeypatch.setattr(earlier_formats, "BUDGET_KEPT_S", 1.0)
    return request.param
