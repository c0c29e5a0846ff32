"""Network input is untrusted: a hostile state or call is rejected and changes nothing."""

from __future__ import annotations

import datetime
import json
from collections.abc import Callable, Mapping
from typing import Any

import dspy
import pytest

from meshnode.errors import AppError, InvalidInput
from meshnode.integrations.dspy import codec, state
from meshnode.integrations.dspy.codec import TAG, NotSerializable, decode, encode
from meshnode.integrations.dspy.signatures import signature_as_data, signature_from_data
from meshnode.integrations.dspy.structure import classes_of, named_predictors
from meshnode.integrations.dspy.worker import CALL, REPLY, ServedProgram
from meshnode.workers.program_builder import Programs
from tests.meshnode.integrations.dspy import app as programs

LM = {"model": "openai/tiny", "type": "chat", "cache": False, "kwargs": {}}


def good() -> dict[str, Any]:
    module = programs.qa()
    dumped: dict[str, Any] = json.loads(state.dump(module, classes_of(module)))
    return dumped


def changed(change: Callable[[dict[str, Any]], Any]) -> bytes:
    dumped = good()
    change(dumped["predict"])
    return json.dumps(dumped).encode()


HOSTILE: Mapping[str, Callable[[dict[str, Any]], Any]] = {
    "an endpoint": lambda p: p.update(config={"api_base": "http://evil"}),
    "a key": lambda p: p.update(config={"api_key": "x"}),
    "a nested setting": lambda p: p.update(config={"temperature": {"a": 1}}),
    "a forward": lambda p: p.update(forward="x"),
    "code": lambda p: p.update(module_src="import os"),
    "a dunder": lambda p: p.update(__class__="x"),
    "a stage": lambda p: p.update(stage="x"),
    "traces": lambda p: p.update(traces=[1]),
    "demos that are no list": lambda p: p.update(demos={"a": 1}),
    "a demo that is a text": lambda p: p.update(demos=["x"]),
    "a demo of a strange class": lambda p: p.update(demos=[{"q": {TAG: "model", "class": "Popen", "fields": {}}}]),
    "a demo of a strange tag": lambda p: p.update(demos=[{"q": {TAG: "code"}}]),
    "a demo that is one": lambda p: p.update(demos=[{TAG: "model", "class": "Image", "fields": {"url": "x"}}]),
    "a demo of bytes that are none": lambda p: p.update(demos=[{"q": {TAG: "packed", "bytes": "!"}}]),
    "a deep demo": lambda p: p.update(demos=[{"q": json.loads("[" * 200 + "]" * 200)}]),
    "too many demos": lambda p: p.update(demos=[{}] * 3000),
    "a signature with a class": lambda p: p["signature"].update(base="x"),
    "instructions that are no text": lambda p: p["signature"].update(instructions=["x"]),
    "a field more": lambda p: p["signature"]["fields"].append({"prefix": "a", "description": "b"}),
    "a field with more": lambda p: p["signature"]["fields"][0].update(default="x"),
    "a field that is no text": lambda p: p["signature"]["fields"][0].update(prefix=1),
    "no signature": lambda p: p.pop("signature"),
    "a model elsewhere": lambda p: p.update(lm={**LM, "api_base": "http://evil"}),
    "a model with an endpoint": lambda p: p.update(lm={**LM, "kwargs": {"api_base": "http://evil"}}),
    "a model saved with an endpoint": lambda p: p.update(
        lm={"_dspy_lm_class": "os.system", "model": "openai/tiny", "model_type": "chat", "api_base": "http://evil"}
    ),
    "another model": lambda p: p.update(lm={**LM, "model": "openai/dear"}),
}


def snapshot(served: ServedProgram) -> Any:
    return {
        name: (p.dump_state(), p.config, p.lm, vars(p).keys()) for name, p in named_predictors(served._module).items()
    }


def served(build: Callable[[], Any] = programs.qa) -> ServedProgram:
    return ServedProgram(
        build(), [dspy.LM("openai/tiny", api_base="http://127.0.0.1:9/v1", api_key="x", num_retries=0)]
    )


@pytest.mark.parametrize("what", HOSTILE)
def test_hostile_state_is_refused_and_changes_nothing(what: str) -> None:
    program = served()
    before = snapshot(program)
    with pytest.raises(InvalidInput):
        program.with_state(changed(HOSTILE[what]))
    assert snapshot(program) == before


@pytest.mark.parametrize(
    "data",
    [b"", b"[]", b"null", b"\xff", b'{"x": 1}', b"[" * 100_000, b'{"predict": ' + b"[" * 5000, b" " * 3_000_000],
    ids=["empty", "list", "null", "no text", "strange name", "deep", "deeper", "megabytes"],
)  # fmt: skip
def test_malformed_state_is_rejected(data: bytes) -> None:
    with pytest.raises(InvalidInput):
        served().with_state(data)


def test_worker_refuses_a_hostile_state_as_invalid_input() -> None:
    builder = Programs(_app())
    with pytest.raises(InvalidInput, match="api_base"):
        builder.build("qa", changed(HOSTILE["an endpoint"]))
    assert builder.build("qa", changed(lambda p: None)).name == "qa"


def test_worker_builds_a_program_once_for_all_its_states() -> None:
    calls = []
    app = _app(lambda: calls.append(1))
    builder = Programs(app)
    for number in range(3):
        builder.build("qa", changed(lambda p, n=number: p["signature"].update(instructions=f"Do {n}.")))  # type: ignore[misc]  # a lambda's default
    assert len(calls) == 1


def test_state_of_another_shape_says_so() -> None:
    with pytest.raises(AppError, match="different structure"):
        served(lambda: dspy.ChainOfThought("question, more -> answer")).with_state(json.dumps(good()).encode())


def test_state_as_dspy_saves_it_is_read(tmp_path: Any) -> None:
    module = programs.two_steps()
    module.query.demos = [dspy.Example(question="q", query="r", augmented=True)]
    module.save(tmp_path / "saved.json")
    copy = served(programs.two_steps).with_state((tmp_path / "saved.json").read_bytes())
    assert [dict(demo) for demo in copy._module.query.demos] == [{"question": "q", "query": "r", "augmented": True}]


@pytest.mark.parametrize("build", [programs.qa, programs.bare, programs.two_steps, programs.typed, programs.several])
def test_state_round_trips(build: Callable[[], Any]) -> None:
    module = build()
    for predictor in named_predictors(module).values():
        predictor.demos = [dspy.Example(fact=programs.Fact(text="a"), when=datetime.date(2026, 1, 2), pair=(1, 2))]
        predictor.signature = predictor.signature.with_instructions("Do as told.")
        predictor.config["temperature"] = 0.5
    classes = {**classes_of(module), "Fact": programs.Fact, "Label": programs.Label}
    other = build()
    state.apply(state.dump(module, classes), other, classes, [])
    for name, predictor in named_predictors(other).items():
        mine = named_predictors(module)[name]
        assert predictor.demos == mine.demos
        assert predictor.signature.equals(mine.signature)
        assert predictor.config == mine.config


def call(**changes: Any) -> dict[str, Any]:
    settings: Any = {"max_trace_size": 10, "disable_history": True, "max_errors": 1, "num_threads": 1}
    call_data: dict[str, Any] = {
        "args": [],
        "kwargs": {"question": "x"},
        "lm": None,
        "adapter": None,
        "async": False,
        "settings": settings,
    }
    return {CALL: {**call_data, **changes}}


@pytest.mark.parametrize(
    "changes",
    [
        {"kwargs": {"question": "x", "config": {"api_base": "http://evil"}}},
        {"kwargs": {"question": "x", "lm": "openai/dear"}},
        {"kwargs": {"question": "x", "signature": "a -> b"}},
        {"kwargs": ["question"]},
        {"args": {"a": 1}},
        {"adapter": "os.system"},
        {"lm": {**LM, "api_base": "http://evil"}},
        {"lm": {**LM, "kwargs": {"base_url": "http://evil"}}},
        {"settings": {"callbacks": []}},
        {"more": 1},
    ],
)
def test_hostile_call_is_refused(changes: dict[str, Any]) -> None:
    with pytest.raises(InvalidInput):
        served()(call(**changes))


def test_call_for_an_unavailable_model_is_refused() -> None:
    assert "openai/dear" in served()(call(lm={**LM, "model": "openai/dear"}))[REPLY]["refused"]


def test_unreachable_model_is_reported_as_host_specific() -> None:
    assert "LMTransportError" in served()(call(lm=LM))[REPLY]["trouble"]


@pytest.mark.parametrize(
    "value",
    [
        dspy.Prediction(score=0.5, feedback="good"),
        dspy.Example(a=1, b=[{"c": (1, 2)}]).with_inputs("a"),
        dspy.History(messages=[{"q": "x"}]),
        dspy.Image(url="https://example.org/a.png"),
        programs.Fact(text="x", label=programs.Label.YES),
        {TAG: "not ours", "x": [1]},
        [programs.Label.NO, None, b"bytes", {1, 2}, datetime.datetime(2026, 1, 2, 3)],
    ],
    ids=lambda value: type(value).__name__,
)
@pytest.mark.parametrize("as_json", [False, True])
def test_values_round_trip(value: Any, as_json: bool) -> None:
    classes = classes_of(programs.typed())
    plain = encode(value, classes, json=as_json)
    back = decode(json.loads(json.dumps(plain)) if as_json else plain, classes)
    assert back == value
    assert type(back) is type(value)


@pytest.mark.parametrize(
    "value",
    [object(), print, dspy.Tool(print), programs.qa(), type("S", (str,), {})("x")],
    ids=["object", "function", "tool", "module", "subclass"],
)
def test_unserializable_value_is_reported(value: Any) -> None:
    with pytest.raises(NotSerializable):
        encode(value, classes_of(programs.typed()))


def test_image_is_rebuilt_without_fetching_its_url() -> None:
    decoded = decode({TAG: "model", "class": "Image", "fields": {"url": "/etc/passwd"}}, codec.known_classes([]))
    assert decoded.url == "/etc/passwd"


def _app(built: Callable[[], Any] = lambda: None) -> Any:
    import meshnode

    app = meshnode.App()

    @app.program("qa")
    def qa() -> Any:
        built()
        return programs.qa()

    return app


def a_signature() -> dict[str, Any]:
    data: dict[str, Any] = signature_as_data(dspy.Signature("question, place: int -> answer: list, sure: bool", "Say."))
    return data


HOSTILE_SIGNATURES: Mapping[str, Callable[[dict[str, Any]], Any]] = {
    "no fields": lambda s: s.pop("fields"),
    "a base": lambda s: s.update(base="os"),
    "instructions that are no text": lambda s: s.update(instructions=1),
    "a field with more": lambda s: s["fields"][0].append("x"),
    "a field that is none": lambda s: s["fields"].append("x"),
    "a type to import": lambda s: s["fields"][0].__setitem__(2, "os.system"),
    "a private name": lambda s: s["fields"][0].__setitem__(0, "__class__"),
    "no kind": lambda s: s["fields"][0].__setitem__(1, "both"),
    "too many fields": lambda s: s.update(fields=s["fields"] * 100),
}


@pytest.mark.parametrize("what", HOSTILE_SIGNATURES)
def test_hostile_signature_in_a_trace_is_refused(what: str) -> None:
    data = a_signature()
    signature = signature_from_data(data)
    assert signature_as_data(signature) == data
    HOSTILE_SIGNATURES[what](data)
    with pytest.raises(InvalidInput):
        signature_from_data(data)


def test_signature_with_an_unknown_user_type_is_not_serializable() -> None:
    with pytest.raises(NotSerializable, match="Fact"):
        signature_as_data(programs.Sorting)
