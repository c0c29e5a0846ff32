"""A program with an output of each type, and the same three rows as `dspy.Example`s, JSONL and CSV."""

import csv
import datetime
import decimal
import enum
import json
from pathlib import Path
from typing import Literal

import dspy
import pydantic

SOURCES = ("examples", "jsonl", "csv", "pandas")
RIGHT_SCORES = [1, 1, 0]


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


class Desk(str, enum.Enum):  # noqa: UP042 - unlike a StrEnum, it is not printed as its value
    SALES = "sales"
    REPAIRS = "repairs"


class Floor(enum.Enum):
    FIRST = 1
    SECOND = 2


class Part(pydantic.BaseModel, frozen=True):
    title: str
    count: int


class Parcel(pydantic.BaseModel):
    size: Size
    desks: list[Desk]


class Read(dspy.Signature):
    note: str = dspy.InputField()
    answer: str = dspy.OutputField()
    mood: Literal["calm", "angry"] = dspy.OutputField()
    size: Size = dspy.OutputField()
    desk: Desk = dspy.OutputField()
    floor: Floor = dspy.OutputField()
    urgent: bool = dspy.OutputField()
    count: int = dspy.OutputField()
    weight: float = dspy.OutputField()
    price: decimal.Decimal = dspy.OutputField()
    age: int | None = dspy.OutputField()
    due: datetime.date = dspy.OutputField()
    tags: list[str] = dspy.OutputField()
    sizes: list[Size] = dspy.OutputField()
    desks: set[Desk] = dspy.OutputField()
    words: set[str] = dspy.OutputField()
    span: tuple[int, int] = dspy.OutputField()
    stock: dict[str, int] = dspy.OutputField()
    part: Part = dspy.OutputField()
    parts: list[Part] = dspy.OutputField()
    parcel: Parcel = dspy.OutputField()


#: Two different values of each field, as JSON.
VALUES = {
    "answer": ("Oslo", "Lima"),
    "mood": ("calm", "angry"),
    "size": ("l", "s"),
    "desk": ("sales", "repairs"),
    "floor": (1, 2),
    "urgent": (True, False),
    "count": (12, 0),
    "weight": (1.5, 20.25),
    "price": (0.1, 7.3),
    "age": (30, None),
    "due": ("2025-03-01", "2024-07-09"),
    "tags": (["party", "bus"], ["art"]),
    "sizes": (["l"], ["s", "s"]),
    "desks": (["sales"], ["repairs"]),
    "words": (["up", "down"], ["left"]),
    "span": ([1, 4], [5, 6]),
    "stock": ({"ink": 1}, {"pen": 2}),
    "part": ({"title": "bolt", "count": 3}, {"title": "nut", "count": 4}),
    "parts": ([{"title": "bolt", "count": 3}], [{"title": "nut", "count": 4}]),
    "parcel": ({"size": "l", "desks": ["sales"]}, {"size": "s", "desks": ["repairs"]}),
}
ADAPTERS = {name: pydantic.TypeAdapter(field.annotation) for name, field in Read.fields.items()}


def written(choice):
    return {name: values[choice] for name, values in VALUES.items()}


def typed(row):
    return {name: ADAPTERS[name].validate_python(value) for name, value in row.items()}


class Reader(dspy.Module):
    """Predicts the values whose number the note starts with."""

    def __init__(self):
        self.read = dspy.Predict(Read)

    def forward(self, note):
        prediction = dspy.Prediction(typed(written(int(note[0]))))
        dspy.settings.trace.append((self.read, {"note": note}, prediction))
        return prediction


class Flagger(dspy.Module):
    """Predicts whether a number is even. Each call adds a line to the file `bill`, in place of a model's charge."""

    signature = "number, bill -> urgent: bool"

    def __init__(self):
        self.flag = dspy.Predict(self.signature)

    def forward(self, number, bill):
        with Path(bill).open("a") as file:
            print(number, file=file)
        prediction = dspy.Prediction(urgent=int(number) % 2 == 0)
        dspy.settings.trace.append((self.flag, {"number": number, "bill": bill}, prediction))
        return prediction


class UntypedFlagger(Flagger):
    signature = "number, bill -> urgent"


def same_flag(gold, found, trace=None):
    return gold.urgent == found.urgent


def is_typed(gold, found, trace=None):
    """Fail unless both arguments are the very objects of plain DSPy."""
    assert (type(gold), type(found)) == (dspy.Example, dspy.Prediction)
    for name, value in typed(written(int(gold.note[0]))).items():
        for one in (gold[name], found[name]):
            assert (type(one), one) == (type(value), value), name
    return True


def is_written(gold, found, trace=None):
    """Fail unless the labels are the cells of a table that pandas wrote."""
    for name, value in written(int(gold.note[0])).items():
        assert (type(gold[name]), gold[name]) == (str, "" if value is None else str(value)), name
    return type(found.part) is Part


ROWS = [{"note": "0", **written(0)}, {"note": "1", **written(1)}, {"note": "1, wrongly", **written(0)}]


def as_examples(rows):
    return [dspy.Example(row).with_inputs("note") for row in rows]


def as_cell(value):
    if isinstance(value, bool):
        return "yes" if value else "no"
    return json.dumps(value) if isinstance(value, list | dict) else value


def data_of(source, folder, rows=ROWS):
    """Return the data to give meshnode, and the examples that a plain DSPy script reads from the same rows."""
    if source == "examples":
        examples = as_examples(map(typed, rows))
        return examples, examples
    if source == "jsonl":
        path = folder / "rows.jsonl"
        path.write_text("\n".join(map(json.dumps, rows)))
        return str(path), as_examples(rows)
    if source == "csv":  # otherwise the csv module writes the same cells as pandas
        rows = [{name: as_cell(value) for name, value in row.items()} for row in rows]
    path = folder / f"{source}.csv"
    with path.open("w+", newline="") as file:
        writer = csv.DictWriter(file, rows[0])
        writer.writeheader()
        writer.writerows(rows)
        file.seek(0)
        return str(path), as_examples(csv.DictReader(file))


def scores_of(result):
    return [row.score for row in result.results]
