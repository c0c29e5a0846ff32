"""One endpoint for all of a vendor's models."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from meshnode import Config
from meshnode.core.config.models import checked, settings_of
from meshnode.errors import BudgetUsedUp, ConfigError, MeshError, UnknownMethod
from meshnode.evaluation.pinning import require_model
from meshnode.models import service
from meshnode.models.endpoints import discovery
from meshnode.models.routing.advertisements import GetOffers
from tests.meshnode.gateway.vendors import vendor_response
from tests.meshnode.models.stub import Stub, completion, whole
from tests.meshnode.nodes import Nodes
from tests.support.waiting import until


@pytest.fixture
async def vendor(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Stub]:
    async with Stub(vendor_response) as server:
        for name in ("OPENAI", "ANTHROPIC", "GEMINI"):
            monkeypatch.setenv(f"{name}_API_KEY", f"made-up-{name}-key")
        monkeypatch.setenv("OPENAI_BASE_URL", server.base)
        monkeypatch.setenv("ANTHROPIC_BASE_URL", server.base.removesuffix("/v1"))
        monkeypatch.setenv("GOOGLE_GEMINI_BASE_URL", server.base.removesuffix("/v1"))
        yield server


def offered(node) -> list[str]:
    return [offer.model for _, offer in node.models.offers()]


async def test_any_node_reaches_any_model_of_its_vendor_at_its_list_price(nodes: Nodes, vendor: Stub) -> None:
    host = await nodes.start("a", providers=["openai", "anthropic", "gemini"])
    caller = await nodes.start("b", models={"either": {"any_of": ["gpt-4.1"]}})
    await require_model(caller.mesh, "gpt-4o")
    for model in ("gpt-4o-mini", "gpt-4o", "either", "claude-sonnet-4-5"):
        await caller.models.chat(model, "hi")
    vendor.answer_by(whole(200, {"candidates": [{"content": {"parts": [{"text": "ok"}]}, "finishReason": "STOP"}]}))
    await caller.models.chat("gemini-2.5-flash", "hi")
    assert [(one.path, one.json.get("model")) for one in vendor.asked] == [
        *(("/v1/chat/completions", model) for model in ("gpt-4o-mini", "gpt-4o", "gpt-4.1")),
        ("/v1/messages", "claude-sonnet-4-5"),
        ("/v1beta/models/gemini-2.5-flash:generateContent", None),
    ]
    assert vendor.asked[0].headers["authorization"] == "Bearer made-up-OPENAI-key"
    assert vendor.asked[3].headers["x-api-key"] == "made-up-ANTHROPIC-key"
    prices = {offer.model: offer.usd_in for _, offer in caller.models.offers()}
    assert 0 < prices["gpt-4o-mini"] < prices["gpt-4o"]
    assert not any((await host.models.reload()).values())


async def test_a_model_of_the_mesh_is_not_sent_to_the_vendor(nodes: Nodes, vendor: Stub, monkeypatch) -> None:
    monkeypatch.delenv("OPENAI_BASE_URL")  # no request may follow, so the vendor's own address is never used
    async with Stub(completion("local")) as local:
        node = await nodes.start("a", providers=["openai"], models={"small": {"base": local.base}})
        assert (await node.models.chat("small", "hi")).text == "local"
        assert not await node.models._is_available("smal")
        assert not await node.models._is_available("gpt-oss-20b")


@pytest.mark.parametrize("discover_models", [False, True])
@pytest.mark.parametrize("model", ["gpt-4o-mini", "claude-sonnet-4-5", "groq/llama"])
async def test_a_section_without_a_server_limits_a_vendors_model(nodes, vendor, monkeypatch, model, discover_models):
    monkeypatch.setattr(discovery, "DEFAULT_PORTS", {})
    monkeypatch.setenv("GROQ_API_KEY", "made-up-GROQ-key")
    monkeypatch.setenv("GROQ_API_BASE", vendor.base)
    section = {"budget_usd": 1, "price_input": 0, "price_output": 1000, "max_output_tokens": 5000}
    node = await nodes.start(
        "a", providers=["openai", "anthropic", "groq"], models={model: section}, discover_models=discover_models
    )
    await node.models.chat(model, "hi", max_tokens=10)
    with pytest.raises(BudgetUsedUp):
        await node.models.chat(model, "hi", max_tokens=5000)
    assert [one.json["model"] for one in vendor.asked] == [model.removeprefix("groq/")]


async def test_a_misspelled_model_fails_and_is_withdrawn(nodes: Nodes, vendor: Stub, monkeypatch) -> None:
    node = await nodes.start("a", providers=["openai"])
    await node.models.chat("gpt-4o", "hi")
    vendor.answer_by(
        whole(404, {"error": {"message": "The model `gpt-4oo` does not exist", "code": "model_not_found"}})
    )
    with pytest.raises(MeshError, match="does not exist"):
        await node.models.chat("gpt-4oo", "hi")
    with pytest.raises(UnknownMethod):
        await node.models.chat("x" * 1000, "hi")
    monkeypatch.setattr(service, "UNUSED_S", 0.0)
    await until(lambda: offered(node) == ["gpt-4o", "openai/*"])


@pytest.mark.parametrize(("key", "problem"), [("", "is not set"), ("sk-mesh-abc", "gateway's key")])
def test_a_provider_needs_the_vendors_key(key: str, problem: str, monkeypatch) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", key)
    with pytest.raises(ConfigError, match=problem):
        settings_of(Config(providers=["openai"]))


def test_invalid_vendor_settings_are_rejected() -> None:
    with pytest.raises(ConfigError, match="anthropic"):
        Config(providers=["antropic"])
    with pytest.raises(ConfigError, match="one model"):
        checked("openai/*", {"budget_usd": 5})


async def test_a_repair_keeps_a_model_that_was_just_opened(nodes: Nodes, vendor: Stub) -> None:
    host, caller = await nodes.start("a", providers=["openai"]), await nodes.start("b")
    await caller.models.chat("gpt-4o-mini", "hi")
    (own,) = await caller.mesh.request(host.node_id, GetOffers([]))
    assert "gpt-4o-mini" in {offer.model for offer in own.offers}
