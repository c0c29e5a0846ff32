"""Fixtures for releases on real nodes in this process."""

import asyncio

import pytest

from meshnode.node.features import node as node_module
from tests.meshnode.jobs.conftest import lab as lab


@pytest.fixture
def no_import_into_this_process(monkeypatch):
    monkeypatch.setattr(node_module, "load_node_app", lambda config: asyncio.sleep(0))
