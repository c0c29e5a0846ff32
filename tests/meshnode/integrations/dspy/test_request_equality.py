"""A model server receives the same requests through `mesh.lm` as from plain DSPy."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import dspy
import pytest

import meshnode
from meshnode.core.config.models import ModelSettings
from meshnode.integrations.dspy_patches.upstream import plain_name
from meshnode.models.routing.upstream_identity import upstream_of
from tests.meshnode.integrations.dspy.vendor import Vendor

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("dspy"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

#: Mesh model -> its API, and its name in plain DSPy.
FAMILIES = {
    "gpt": ("openai", "openai/gpt-4o"),
    "reasoner": ("openai", "openai/gpt-5"),
    "claude": ("anthropic", "anthropic/claude-sonnet-4-5"),
    "local": ("openai", "hosted_vllm/acme/tiny-8b"),
}
PIXEL = "data:image/png;base64,iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="  # noqa: E501


@pytest.fixture(scope="module")
def vendor() -> Iterator[Vendor]:
    with contextlib.closing(Vendor()) as serving:
        yield serving


@pytest.fixture(scope="module")
def gateway(vendor: Vendor) -> Iterator[meshnode.BlockingMesh]:
    models: dict[str, Any] = {
        name: {"base": vendor.base, "api": api, "model": plain.partition("/")[2]}
        for name, (api, plain) in FAMILIES.items()
    }
    models |= {
        "tuned": {"base": vendor.base, "model": "gpt-4o"},
        "same": {"any_of": ["gpt", "tuned"]},
        "mixed": {"any_of": ["local", "gpt"]},
        "gemini": {"base": vendor.base, "api": "gemini", "model": "gemini-2.5-flash"},
    }
    with meshnode.connect(models=models) as mesh:
        yield mesh


def look_up(word: str) -> str:
    """Find a word."""
    return word


def picture_tool() -> Any:
    def look_up(word: str) -> dspy.Image:
        """Find a picture."""
        return dspy.Image(PIXEL)

    return look_up


def with_demos() -> Any:
    program = dspy.Predict("question -> answer")
    program.demos = [dspy.Example(question="Is it?", answer="no")]
    return program(question="Why?")


PROGRAMS: dict[str, Callable[[], Any]] = {
    "prompt": lambda: dspy.settings.lm("Why?"),
    "demos": with_demos,
    "async": lambda: asyncio.run(dspy.Predict("question -> answer").acall(question="Why?")),
    "options": lambda: dspy.Predict("question -> answer", max_tokens=20000, temperature=1.0, n=2)(question="Why?"),
    "chain of thought": lambda: dspy.ChainOfThought("question -> answer")(question="Why?"),
    "reasoning": lambda: dspy.Predict("question -> why: dspy.Reasoning, answer")(question="Why?"),
    "image": lambda: dspy.Predict("image: dspy.Image -> answer")(image=dspy.Image(PIXEL)),
    "agent": lambda: dspy.ReAct("question -> answer", tools=[look_up], max_iters=2)(question="Why?"),
    "image from a tool": lambda: dspy.ReAct("question -> answer", tools=[picture_tool()], max_iters=2)(question="?"),
}


class WithJsonMode(dspy.LM):
    """A local server's model also gets `response_format`, which DSPy sends only if it is named openai/NAME."""

    @property
    def supported_params(self) -> set[str]:
        return {*super().supported_params, "response_format"}


def requests_of(vendor: Vendor, lm: Any, program: str, adapter: Any = None) -> list[Any]:
    vendor.take()
    with dspy.context(lm=lm, adapter=adapter), contextlib.suppress(dspy.AdapterParseError, ValueError):
        PROGRAMS[program]()
    return vendor.take()


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("adapter", [dspy.ChatAdapter, dspy.JSONAdapter, dspy.XMLAdapter])
def test_requests_equal_plain_dspys(gateway: meshnode.BlockingMesh, vendor: Vendor, family: str, adapter: Any) -> None:
    kind = WithJsonMode if family == "local" else dspy.LM
    plain = kind(FAMILIES[family][1], api_base=vendor.base, api_key="made-up", cache=False)
    meshed = gateway.lm(family, cache=False)
    for program in PROGRAMS if adapter is dspy.ChatAdapter else ("demos", "reasoning", "agent"):
        expected = requests_of(vendor, plain, program, adapter())
        assert expected, program
        assert requests_of(vendor, meshed, program, adapter()) == expected, program


@pytest.mark.parametrize("options", [{"model_type": "chat"}, {"model_type": "responses"}, {"engine": "litellm"}])
def test_api_and_engine_can_be_chosen(gateway: meshnode.BlockingMesh, vendor: Vendor, options: dict[str, Any]) -> None:
    plain = dspy.LM("openai/gpt-4o", api_base=vendor.base, api_key="made-up", cache=False, **options)
    expected = requests_of(vendor, plain, "demos")
    assert requests_of(vendor, gateway.lm("gpt", cache=False, **options), "demos") == expected != []


def test_history_usage_and_saved_state_keep_the_mesh_name(gateway: meshnode.BlockingMesh) -> None:
    lm = gateway.lm("claude", cache=False)
    with dspy.context(lm=lm, track_usage=True):
        assert list(with_demos().get_lm_usage()) == ["mesh/claude"]
    assert [entry["model"] for entry in lm.history] == [lm.dump_state()["model"]] == ["mesh/claude"]
    assert "sk-mesh" not in repr((lm.history, lm.dump_state()))


def test_models_with_one_upstream_name_are_cached_separately(gateway: meshnode.BlockingMesh, vendor: Vendor) -> None:
    assert [len(requests_of(vendor, gateway.lm(name), "prompt")) for name in ("gpt", "tuned", "gpt")] == [1, 1, 0]


def test_capabilities_of_groups_and_translated_models(gateway: meshnode.BlockingMesh) -> None:
    found = {name: gateway.lm(name).supports_function_calling for name in ("same", "mixed", "gemini", "unknown")}
    assert found == {"same": True, "mixed": False, "gemini": True, "unknown": False}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (ModelSettings(model="future-model"), "openai/future-model"),
        (ModelSettings(api="azure", base="https://acme.openai.azure.com/openai/v1", model="prod"), "openai/prod"),
        (ModelSettings(base="https://openrouter.ai/api/v1", model="openai/gpt-4o"), "openrouter/openai/gpt-4o"),
        (ModelSettings(base="https://api.groq.com/openai/v1", model="llama-3.3-70b"), "groq/llama-3.3-70b"),
        (ModelSettings(base="http://127.0.0.1:8000/v1", model="gpt-oss-20b"), None),
    ],
)
def test_vendor_is_recognised_by_its_address(settings: ModelSettings, expected: str | None) -> None:
    assert plain_name(upstream_of("m", settings), "auto") == expected
