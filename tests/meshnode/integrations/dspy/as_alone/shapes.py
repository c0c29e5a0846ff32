"""An app with a DSPy program of each shape. Its metric fails unless it sees the types that plain DSPy gives it."""

import asyncio
import base64
import dataclasses
import datetime
import enum
import functools
import json
import os
from collections.abc import Callable
from typing import Any, Literal

import dspy
import pydantic
from dspy import experimental

import meshnode
from meshnode.programs.adapters import is_worker_process

ROWS = 12


class Color(enum.Enum):
    RED = "r"
    GREEN = "g"


class Line(pydantic.BaseModel):
    sku: str
    count: int = 1


class Order(pydantic.BaseModel):
    customer: str
    items: list[Line]  # also the name of a method of dict
    due: datetime.date
    color: Color


class Price(pydantic.BaseModel):
    """Validating its own dump gives another value."""

    cents: int = pydantic.Field(alias="dollars")

    @pydantic.field_validator("cents")
    @classmethod
    def _to_cents(cls, dollars):
        return dollars * 100


class Listing(pydantic.BaseModel):
    title: str
    photo: dspy.Image


class Quote(dspy.Type):
    author: str
    words: str

    def format(self):
        return f"{self.author} said: {self.words}"


@dataclasses.dataclass
class Point:
    x: int
    y: int = 0


def look_up(word: str) -> str:
    """Find a word."""
    return word


def encoded(n):
    return base64.b64encode(b"\x89PNG\r\n\x1a\n" + bytes(range(n, n + 240))).decode()


def photo(n):
    return f"data:image/png;base64,{encoded(n)}"


def order(n):
    return {"color": "g", "customer": f"c{n}", "items": [{"sku": "ink"}], "due": f"2025-01-{n + 1:02}"}


class Renames(dspy.Module):
    """Its parameter has neither an annotation nor the name of the field."""

    def __init__(self, signature):
        self.step = dspy.Predict(signature)

    def forward(self, question, given):
        return self.step(question=question, value=given)


class TwoSteps(dspy.Module):
    def __init__(self, signature):
        self.draft = dspy.Predict(dspy.Signature("question, customer -> note", signature.instructions))
        self.step = dspy.Predict(signature)

    def forward(self, question, value):
        note = self.draft(question=question, customer=f"{value.items[0].count} by {value.due.year}").note
        return self.step(question=f"{question} {note}", value=value)


class Annotates(Renames):
    def forward(self, question: str, value: Quote):
        return self.step(question=f"{question} {value.author}", value=value)


class ReturnsText(Renames):
    def forward(self, question, value):
        return self.step(question=question, value=value).answer


class ReturnsModel(Renames):
    def forward(self, question, value):
        return self.step(question=question, value=value).result


class HasTools(Renames):
    def __init__(self, signature):
        super().__init__(signature.append("calls", dspy.OutputField(), dspy.ToolCalls))
        self.tools = [dspy.Tool(look_up)]

    def forward(self, **inputs):
        return self.step(**inputs)


@dataclasses.dataclass
class Shape:
    """written: row n's value in a file. read: how a user of plain DSPy makes an object of it; by default pydantic."""

    kind: Any
    written: Callable
    read: Callable | None = None
    is_output: bool = True
    module: Callable = dspy.Predict
    column: str = "value"

    def value(self, n):
        return (self.read or pydantic.TypeAdapter(self.kind).validate_python)(self.written(n))


def only_input(*arguments, **options):
    return Shape(*arguments, is_output=False, **options)


SHAPES = {
    "image": only_input(dspy.Image, lambda n: photo(n) if n % 2 else {"url": photo(n)}, dspy.Image),
    "model": Shape(Order, order),
    "linked_image": only_input(dspy.Image, lambda n: f"https://pictures.invalid/{n}.png", dspy.Image),
    "images": only_input(list[dspy.Image], lambda n: [photo(n), photo(n + 1)], lambda urls: [*map(dspy.Image, urls)]),
    "optional_image": only_input(
        dspy.Image | None, lambda n: photo(n) if n else None, lambda url: url and dspy.Image(url)
    ),
    "image_in_model": only_input(
        Listing,
        lambda n: {"title": "Lamp", "photo": photo(n)},
        lambda one: Listing(title="Lamp", photo=dspy.Image(one["photo"])),
    ),
    "audio": only_input(dspy.Audio, lambda n: f"data:audio/wav;base64,{encoded(n)}"),
    "file": only_input(
        dspy.File, lambda n: {"file_data": f"data:application/pdf;base64,{encoded(n)}", "filename": "a.pdf"}
    ),
    "history": only_input(dspy.History, lambda n: {"messages": [{"question": f"Hello {n}", "answer": "Welcome"}]}),
    "tools": only_input(list[dspy.Tool], lambda _: ["look_up"], lambda _: [dspy.Tool(look_up)], module=HasTools),
    "tool_calls": only_input(
        dspy.ToolCalls, lambda n: {"tool_calls": [{"name": "look_up", "args": {"word": f"w{n}"}}]}
    ),
    "tool_results": only_input(dspy.ToolCallResults, lambda n: [{"name": "look_up", "value": n}]),
    "code": Shape(dspy.Code, lambda n: f"print({n})"),
    "java": Shape(dspy.Code["java"], lambda n: {"code": f"int n = {n};"}),
    "reasoning": Shape(dspy.Reasoning, lambda n: f"Because of {n}."),
    "document": only_input(experimental.Document, lambda n: {"data": f"Page {n}", "title": "Notes"}),
    "citations": only_input(
        experimental.Citations,
        lambda n: [{"cited_text": f"Page {n}", "document_index": 0, "start_char_index": 0, "end_char_index": 4}],
    ),
    "own_type": only_input(Quote, lambda n: {"author": "Ann", "words": f"w{n}"}, module=Annotates),
    "validator": only_input(Price, lambda n: {"dollars": n + 1}),
    "dataclass": Shape(Point, lambda n: {"x": n}),
    "enum": Shape(Color, lambda n: "rg"[n % 2]),
    "literal": Shape(Literal["r", "g"], lambda n: "rg"[n % 2]),
    "date": Shape(datetime.date, lambda n: f"2025-01-{n + 1:02}"),
    "datetime": Shape(datetime.datetime, lambda n: f"2025-01-{n + 1:02} 10:30"),
    "number": Shape(int, int),
    "flag": Shape(bool, lambda n: n % 2 == 1),
    "numbers": Shape(list[int], lambda n: [n, 1]),
    "models": Shape(list[Line], lambda n: [{"sku": f"s{n}"}, {"count": 2, "sku": "ink"}]),
    "models_by_name": Shape(dict[str, Line], lambda n: {"first": {"sku": f"s{n}"}}),
    "optional_model": Shape(Line | None, lambda n: {"sku": f"s{n}"} if n else None),
    "renamed": only_input(dspy.Image, photo, dspy.Image, module=Renames, column="given"),
    "two_steps": Shape(Order, order, module=TwoSteps),
    "returns_text": only_input(str, str, module=ReturnsText),
    "returns_model": Shape(Order, order, module=ReturnsModel),
}
if hasattr(dspy, "BoundingBox"):
    SHAPES["box"] = Shape(dspy.BoundingBox, lambda n: {"left": 0.0, "right": 0.5, "top": n / 100, "bottom": 0.5})
if hasattr(experimental, "Choice"):
    SHAPES |= {
        "noul": only_input(experimental.Noul, lambda n: {"value": True, "confidence": n / 100}),
        "score": only_input(experimental.Score["poor", "good"], lambda n: {"value": 1, "confidence": n / 100}),
        "choice": only_input(
            experimental.Choice[("r", "red"), ("g", "green")], lambda n: {"value": "r", "confidence": n / 100}
        ),
    }


@functools.cache
def signature_of(name):
    shape = SHAPES[name]
    fields = {"question": (str, dspy.InputField()), "value": (shape.kind, dspy.InputField())}
    fields |= {"result": (shape.kind, dspy.OutputField())} if shape.is_output else {}
    return dspy.Signature(fields | {"answer": (str, dspy.OutputField())}, "Answer.")


def build(name):
    return SHAPES[name].module(signature_of(name))


def row(name, n, value):
    shape = SHAPES[name]
    fields = {"question": f"#{name} #{n}#", shape.column: value, "answer": "yes"}
    return fields | ({"result": value} if shape.is_output else {})


def rows(name):
    return json.loads(json.dumps([row(name, n, SHAPES[name].written(n)) for n in range(ROWS)]))


def examples(name):
    shape = SHAPES[name]
    return [dspy.Example(row(name, n, shape.value(n))).with_inputs("question", shape.column) for n in range(ROWS)]


def require_like(found, expected):
    assert isinstance(found, type(expected)), f"a {type(found).__name__} instead of a {type(expected).__name__}"
    if isinstance(expected, list):
        for pair in zip(found, expected, strict=True):
            require_like(*pair)
    elif isinstance(expected, dict):
        for key, value in expected.items():
            require_like(found[key], value)
    elif isinstance(expected, pydantic.BaseModel):
        for field, value in vars(expected).items():
            require_like(getattr(found, field), value)


def as_in_dspy(example, prediction, trace=None):
    name, n = example.question.strip("#").split(" #")
    shape = SHAPES[name]
    expected = shape.value(int(n))
    assert isinstance(example, dspy.Example)
    assert set(example.inputs().keys()) == {"question", shape.column}
    if name != "tools" or is_worker_process():  # a function cannot be sent back to the caller's metric
        require_like(example[shape.column], expected)
        assert example[shape.column] == expected
    if shape.module == ReturnsText:
        return prediction.upper() == "YES"
    if shape.module == ReturnsModel:
        require_like(prediction, expected)
        return prediction == example.result
    assert isinstance(prediction, dspy.Prediction)
    assert len(prediction.completions) == 1
    if shape.is_output and prediction.answer == "yes":
        require_like(example.result, expected)
        require_like(prediction.result, expected)
        assert example.result == prediction.result
    return prediction.answer == "yes"


class MayCheat(Renames):
    def forward(self, question, answer="unknown"):
        return dspy.Prediction(answer=answer)


class Downloads(Renames):
    def forward(self, value):
        lm = dspy.LM("ollama/llava", api_base=os.environ["SHAPES_LM"], engine="litellm", cache=False, num_retries=0)
        return self.step(question="What is it?", value=value, lm=lm)


class DownloadsForBedrock(Renames):
    def forward(self, value, is_async):
        import litellm

        litellm.user_url_validation = False  # LiteLLM itself would only fetch public addresses
        keys = {"aws_region_name": "us-east-1", "aws_access_key_id": "x", "aws_secret_access_key": "x"}
        lm = dspy.LM("bedrock/amazon.nova-lite-v1:0", api_base=os.environ["SHAPES_LM"], engine="litellm", **keys)
        if is_async:
            return asyncio.run(self.step.acall(question="What is it?", value=value, lm=lm))
        return self.step(question="What is it?", value=value, lm=lm)


def model():
    return dspy.LM(
        "openai/gpt-4o", model_type="chat", api_base=os.environ["SHAPES_LM"], api_key="x", cache=False, num_retries=0
    )


app = meshnode.App()
app.lm(model)
app.metric("as_in_dspy", labels="typed")(as_in_dspy)
app.program("may_cheat")(lambda: MayCheat("question -> answer"))
app.program("downloads")(lambda: Downloads(signature_of("image")))
app.program("downloads_for_bedrock")(lambda: DownloadsForBedrock(signature_of("image")))
for _name in SHAPES:
    app.program(_name)(lambda name=_name: build(name))
