"""DSPy models that call their vendor directly, and the metering of their requests."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

import dspy
import pytest

from meshnode.integrations import dspy_provider
from meshnode.models.node_services import NodeServices
from meshnode.models.request_types import Call
from tests.meshnode.integrations.dspy.vendor import Vendor


def ordinary(vendor: Vendor, name: str = "gpt-4o", **options: Any) -> Any:
    vendor.take()
    return dspy.LM(f"openai/{name}", api_base=vendor.base, api_key="made-up", max_tokens=16, num_retries=0, **options)


def meter_on(node: Any, monkeypatch: pytest.MonkeyPatch) -> list[Call]:
    """Have a node meter direct requests, and return the list of those that it is asked to admit."""
    admitted: list[Call] = []

    def admit(direct: Any) -> Any:
        admitted.append(direct.call)
        return node.models.direct.admit(direct)

    submit = partial(asyncio.run_coroutine_threadsafe, loop=asyncio.get_running_loop())
    services = NodeServices(submit, admit, node.models.upstream, node.models.identity)
    monkeypatch.setattr(dspy_provider, "metering_node", lambda: services)
    return admitted
