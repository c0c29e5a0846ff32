"""The compact format: its prompts, its parser, its streams, and the files that hold it."""

import asyncio
import enum
import json
from collections import defaultdict
from contextlib import suppress
from itertools import batched
from types import SimpleNamespace
from typing import Literal

import dspy
import pydantic
import pytest
from dspy.utils.exceptions import AdapterParseError
from hypothesis import given
from hypothesis import strategies as st

import meshnode
from meshnode.core.run_warnings import collect_warnings
from meshnode.dspy import load
from meshnode.integrations.dspy.compact_adapter import CompactAdapter
from meshnode.integrations.dspy.compact_predictor import format_of, why_not_compact
from meshnode.integrations.dspy.compact_stream import FieldStream
from meshnode.integrations.dspy.compiled_state import apply_state, state_of
from tests.meshnode.integrations.dspy.conftest import examples
from tests.meshnode.integrations.dspy.model import _text
from tests.meshnode.models.stub import Stub, chat_handler

COMPACT = {"mesh_prompt": "compact"}
DEMO = {"ticket": "I was charged twice.", "team": "billing"}
IN_DEFAULT_FORMAT = "<team>\nshipping\n</team>"
if dspy.__version__ < "3.5":
    IN_DEFAULT_FORMAT = "[[ ## team ## ]]\nshipping"


class Route(dspy.Signature):
    """Route the ticket."""

    ticket: str = dspy.InputField(desc="A customer's message")
    team: Literal["billing", "shipping"] = dspy.OutputField()


class Size(enum.Enum):
    SMALL = "s"


class Item(pydantic.BaseModel):
    name: str


class Order(dspy.Signature):
    text: str = dspy.InputField()
    customer: str = dspy.InputField()
    note: str = dspy.OutputField()
    count: int = dspy.OutputField()
    size: Size = dspy.OutputField()
    items: list[Item] = dspy.OutputField()
    is_gift: bool | None = dspy.OutputField()


class Desk(dspy.Module):
    def __init__(self):
        self.route = dspy.Predict(Route)
        self.look = dspy.Predict("photo: dspy.Image -> team")

    def forward(self, ticket):
        return self.route(ticket=ticket)


def router():
    return load(dspy.Predict(Route), {**COMPACT, "demos": [DEMO]})


def formats(program):
    return [format_of(one) for one in program.predictors()]


def using(stub):
    return dspy.context(lm=dspy.LM("openai/tiny", api_base=stub.base, api_key="x", model_type="chat", cache=False))


def sent(stub):
    return [[(one["role"], _text(one["content"])) for one in request.json["messages"]] for request in stub.asked]


async def test_one_input_and_one_output_are_bare_turns():
    async with Stub(chat_handler(" shipping\n"), keeps_alive=False) as stub:
        with using(stub):
            assert (await router().acall(ticket="Where is it?")).team == "shipping"
            assert (await asyncio.to_thread(router(), ticket="Where is it?")).team == "shipping"
    system = (
        "Route the ticket.\n\n`ticket`: A customer's message\n"
        "`team` must exactly match (no extra characters) one of: billing; shipping\n"
        "Reply with only the value of `team`."
    )
    turns = [("system", system), ("user", DEMO["ticket"]), ("assistant", "billing"), ("user", "Where is it?")]
    assert sent(stub) == [turns, turns], "stored results name this format, so it must not change"


async def test_several_fields_are_labeled_lines_with_dspys_types():
    demo = {"text": "two\ncustomer: Bob", "customer": "Ann", "count": 2, "items": [{"name": "cup"}]}
    reply = '\nnote: first\nTitle: second\n  count: kept\ncount: 3\nsize: s\nitems: [{"name": "pen"}]'
    async with Stub(chat_handler(reply), keeps_alive=False) as stub:
        with using(stub):
            found = await load(dspy.Predict(Order), {**COMPACT, "demos": [demo]}).acall(text="three", customer="")
    assert dict(found) == {
        "note": "first\nTitle: second\n  count: kept",
        "count": 3,
        "size": Size.SMALL,
        "items": [Item(name="pen")],
        "is_gift": None,
    }
    [[(_, system), *turns]] = sent(stub)
    assert '`items` must adhere to the JSON schema: {"type": "array"' in system
    assert [text for _, text in turns] == [
        "text: two\n customer: Bob\ncustomer: Ann",
        'note: not given\ncount: 2\nsize: not given\nitems: [{"name": "cup"}]\nis_gift: not given',
        "text: three\ncustomer:",
    ]


async def test_an_empty_input_still_makes_a_turn():
    async with Stub(chat_handler("billing"), keeps_alive=False) as stub:
        with using(stub):
            await router().acall(ticket="")
    assert sent(stub)[0][-1] == ("user", "ticket:")


@pytest.mark.parametrize("reply", ["", "a: 1", "a: x\nb: y", "a: 1\nb: y\na: 2", "```\na: 1\nb: y\n```"])
def test_an_incomplete_invalid_or_ambiguous_response_does_not_parse(reply):
    with pytest.raises(AdapterParseError):
        CompactAdapter().parse(dspy.Signature("q -> a: int, b"), reply)


@given(st.lists(st.sampled_from(["note:", "count:", "size:", "items:", "\n", " ", "[", "{", "1", "s"]) | st.text()))
def test_any_response_gives_all_outputs_or_a_parse_error(parts):
    try:
        found = CompactAdapter().parse(Order, "".join(parts))
    except AdapterParseError:
        return
    assert list(found) == list(Order.output_fields)


async def test_a_response_that_does_not_parse_is_retried_in_the_default_format():
    async with Stub(chat_handler("the post office"), chat_handler(IN_DEFAULT_FORMAT), keeps_alive=False) as stub:
        plain = dspy.Predict(Route)
        plain.demos = [DEMO]
        with using(stub), dspy.context(trace=[]):
            assert (await asyncio.to_thread(router(), ticket="Where?")).team == "shipping"
            assert len(dspy.settings.trace) == 1
            await plain.acall(ticket="Where?")
    _, retry, default = sent(stub)
    assert retry == default


@pytest.mark.filterwarnings("ignore:.asyncio.iscoroutinefunction")  # in DSPy's streamify
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_stream_has_the_same_prompt_and_each_fields_text(is_async):
    program = load(dspy.ChainOfThought("question -> answer"), COMPACT)
    thoughts = "reasoning" if dspy.__version__ < "3.5" else "plan"
    words = [thoughts[:2], f"{thoughts[2:]}: It is", " far.\nan", "d wide.\nans", "wer:", " Pa", "ris\n"]
    listeners = [dspy.streaming.StreamListener(name) for name in ("reasoning", "answer")]
    async with Stub(chat_handler(*words), keeps_alive=False) as stub:
        with using(stub):
            streaming = dspy.streamify(program, stream_listeners=listeners, is_async_program=is_async)
            *chunks, streamed = [one async for one in streaming(question="Where?")]
            *raw, _ = [one async for one in dspy.streamify(program)(question="Where?")]
            whole = await program.acall(question="Where?")
    assert sent(stub) == sent(stub)[:1] * 3
    assert streamed == whole
    assert [(one.signature_field_name, one.chunk, one.is_last_chunk) for one in chunks] == [
        ("reasoning", "It is", False),
        ("reasoning", " far.", False),
        ("reasoning", "\nand wide.", False),
        ("reasoning", "", True),
        ("answer", "Pa", False),
        ("answer", "ris", False),
        ("answer", "", True),
    ]
    assert "".join(one.choices[0].delta.content or "" for one in raw) == "".join(words)


@given(st.lists(st.sampled_from(["a", "b", "ab", ":", "\n", " ", "x", "\nab:"])), st.integers(1, 5))
def test_streamed_fields_equal_the_parsed_ones_however_the_response_is_divided(parts, size):
    signature = dspy.Signature("q -> a, ab")
    response = " a:" + "".join(parts)
    adapter = CompactAdapter()
    adapter.format_system_message(signature)
    streamed = defaultdict(str)

    class Collected:
        async def send(self, value):
            streamed[value.signature_field_name] += value.chunk

    async def stream():
        fields = FieldStream(Collected(), [dspy.streaming.StreamListener(name) for name in ("a", "ab")], adapter)
        for text in [*map("".join, batched(response, size, strict=False)), None]:
            choice = SimpleNamespace(delta=SimpleNamespace(content=text), finish_reason=None if text else "stop")
            await fields.send(SimpleNamespace(choices=[choice]))

    asyncio.run(stream())
    with suppress(AdapterParseError):
        assert adapter.parse(signature, response) == streamed


async def test_the_users_adapter_is_kept_with_a_warning():
    async with Stub(chat_handler('{"team": "billing"}'), keeps_alive=False) as stub:
        with using(stub), dspy.context(adapter=dspy.JSONAdapter()), collect_warnings(print) as warnings:
            assert (await router().acall(ticket="Twice")).team == "billing"
    assert len(stub.asked) == 1
    assert ["JSONAdapter" in one for one in warnings] == [True]


def test_tools_history_media_and_subclasses_keep_their_format():
    class Own(dspy.Predict):
        pass

    program = Desk()
    program.agent = dspy.ReAct("question -> answer", tools=[dspy.Tool(lambda: 1, name="one")])
    program.chat = dspy.Predict("history: dspy.History, question -> answer")
    program.own = Own("question -> answer")
    reasons = why_not_compact(program)
    assert reasons["look"] == "it has a field of the type Image"
    assert reasons["chat"] == "it has a field of the type History"
    assert reasons["agent.react"] == "it uses tools"
    assert reasons["own"] == "its class is Own, not dspy.Predict"
    assert formats(load(program, COMPACT)) == ["compact", *["default"] * len(reasons)]
    with collect_warnings(print) as warnings:
        load(Own("question -> answer"), COMPACT)
    assert ["keeps its format, because its class is Own" in one for one in warnings] == [True]


@pytest.mark.parametrize("build", [lambda: dspy.Predict(Route), lambda: dspy.ChainOfThought(Route), Desk])
def test_a_saved_program_keeps_its_format_and_plain_dspy_refuses_it(tmp_path, build):
    compact = load(build(), {**COMPACT, "demos": [DEMO]})
    wanted = formats(compact)
    assert wanted[0] == "compact"
    compact.save(tmp_path / "compact.json")
    build().save(tmp_path / "default.json")
    plain = build()
    with pytest.raises(KeyError):
        plain.load(tmp_path / "compact.json")
    assert not plain.predictors()[0].demos

    loaded = load(build(), tmp_path / "compact.json")
    on_node = build()
    apply_state(on_node, (tmp_path / "compact.json").read_bytes(), [])
    sent_on = build()
    apply_state(sent_on, state_of(compact), [])
    compact.save(tmp_path / "whole", save_program=True)
    whole = dspy.load(tmp_path / "whole", allow_pickle=True)
    again = load(build(), COMPACT)
    again.load(tmp_path / "compact.json")
    for program in (loaded, on_node, sent_on, again, compact.deepcopy(), whole):
        assert formats(program) == wanted
        assert [dict(one) for one in program.predictors()[0].demos] == [DEMO]

    again.load(tmp_path / "default.json")
    apply_state(on_node, state_of(build()), [])
    saved = json.loads((tmp_path / "compact.json").read_text())
    overridden = load(build(), saved | {"mesh_prompt": "default", "demos": []})
    for program in (again, on_node, overridden, load(compact, tmp_path / "default.json")):
        assert set(formats(program)) == {"default"}
        assert not program.predictors()[0].demos


def test_an_unknown_format_is_refused():
    with pytest.raises(meshnode.InvalidInput, match="mesh_prompt is 'short'; give 'compact' or 'default'"):
        load(Desk(), {"mesh_prompt": "short"})


def test_a_remote_program_runs_its_format_on_the_nodes(mesh, model, ran_on_the_mesh):
    demos = [dict(one) for one in examples("train")]
    remote = mesh.remote("qa", {**COMPACT, "demos": demos})
    question = f"{demos[0]['question']} in a compact prompt"
    assert remote(question=question).answer == demos[0]["answer"]
    assert model.asked[question] == 1
    assert ran_on_the_mesh() == 1
