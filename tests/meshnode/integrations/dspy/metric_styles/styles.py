"""Ways to write a metric. Given the values that it expects, each is true exactly if the prediction is right."""

import ast
import collections
import copy
import dataclasses
import datetime
import functools
import json
import math
import re

import dspy
import pydantic

from .program import ADAPTERS, Desk, Part, Size

RANKS = {Size.SMALL: 0, Size.LARGE: 1}
CREDIT = {(Size.SMALL, Size.SMALL): 1, (Size.LARGE, Size.LARGE): 1}
YES = ("yes", "true")


def cleaned(value):
    return value.strip().lower() if isinstance(value, str) else value


def leaves(value):
    if isinstance(value, dict):
        return [leaves(value[name]) for name in sorted(value.keys())]
    return leaves(value.model_dump()) if isinstance(value, pydantic.BaseModel) else cleaned(value)


def local_table(gold, found):
    ranks = {Size.SMALL: 0, Size.LARGE: 1}
    return ranks[gold.size] == ranks[found.size]


def matches(gold, found):
    match gold.size, found.size, found.part:
        case (Size.SMALL, Size.SMALL, Part()) | (Size.LARGE, Size.LARGE, Part()):
            return True
    return False


def hides_errors(gold, found):
    try:
        return all(getattr(gold.part, name) == value for name, value in found.part)
    except ValueError, AttributeError:
        return False


def identical(gold, found, *, field):
    return gold[field] is found[field]


class Judge(dspy.Module):
    def forward(self, gold, found):
        return gold.size is found.size


@dataclasses.dataclass
class Parses:
    parse: object

    def __call__(self, gold, found):
        return self.parse(gold.tags) == found.tags


def split(value):
    return value.split(",") if isinstance(value, str) else value


FOR_OBJECTS = {
    "equal": lambda gold, found: all(gold[name] == found[name] for name in ("size", "desk", "floor", "due", "part")),
    "equal_numbers": lambda gold, found: all(found[name] == gold[name] for name in ("urgent", "count", "price", "age")),
    "equal_lists": lambda gold, found: all(found[name] == gold[name] for name in ("tags", "sizes", "parts", "stock")),
    "equal_tuples": lambda gold, found: gold.span == found.span,
    "all_labels": lambda gold, found: all(found[name] == value for name, value in gold.labels().items()),
    "exact_match": dspy.evaluate.answer_exact_match,
    "lowercase": lambda gold, found: gold.mood.lower() == found.mood.lower(),
    "members": lambda gold, found: (gold.size.name, gold.floor.value) == (found.size.name, found.floor.value),
    "members_of_set": lambda gold, found: [one.name for one in gold.desks] == [one.name for one in found.desks],
    "global_table": lambda gold, found: RANKS[gold.size] == RANKS[found.size],
    "local_table": local_table,
    "table_of_pairs": lambda gold, found: CREDIT.get((gold.size, found.size), 0),
    "predicted_key": lambda gold, found: {Size.LARGE: "Oslo", Size.SMALL: "Lima"}.get(found.size) == gold.answer,
    "position": lambda gold, found: list(Size).index(gold.size) == list(Size).index(found.size),
    "match": matches,
    "is": lambda gold, found: gold.size is found.size and gold.desk is found.desk,
    "is_true": lambda gold, found: (gold.urgent is True) == found.urgent,
    "is_none": lambda gold, found: (gold.age is None) == (found.age is None),
    "is_in_partial": functools.partial(identical, field="desk"),
    "is_in_module": Judge(),
    "truth": lambda gold, found: bool(gold.urgent) == found.urgent,
    "printed": lambda gold, found: str(gold.desk) == str(found.desk),
    "formatted": lambda gold, found: f"{gold.weight:.1f} {gold.due:%Y}" == f"{found.weight:.1f} {found.due:%Y}",
    "cleaned": lambda gold, found: all(cleaned(gold[name]) == cleaned(found[name]) for name in ("size", "due")),
    "tolerance": lambda gold, found: abs(gold.count - found.count) < 1 and math.isclose(gold.weight, found.weight),
    "decimal": lambda gold, found: abs(found.price - gold.price) < 1,
    "days": lambda gold, found: (gold.due - found.due).days == 0,
    "overlap": lambda gold, found: len(set(gold.tags) & set(found.tags)) / len(gold.tags),
    "overlap_of_members": lambda gold, found: bool(set(gold.sizes) & set(found.sizes)),
    "overlap_of_models": lambda gold, found: len(set(gold.parts) & set(found.parts)),
    "jaccard": lambda gold, found: len(gold.words & found.words) / len(gold.words | found.words),
    "recall": lambda gold, found: sum(one in found.tags[:5] for one in gold.tags) / len(gold.tags),
    "precision": lambda gold, found: sum(one in gold.tags for one in found.tags) / len(found.tags),
    "rank": lambda gold, found: gold.tags.count(found.tags[0]) and gold.tags.index(found.tags[0]) == 0,
    "first": lambda gold, found: gold.tags[0] == found.tags[0] and ",".join(gold.tags) == ",".join(found.tags),
    "top": lambda gold, found: gold.tags[:1] == found.tags[:1],
    "split_if_text": lambda gold, found: split(gold.tags) == split(found.tags),
    "counter": lambda gold, found: collections.Counter(gold.sizes) == collections.Counter(found.sizes),
    "items": lambda gold, found: all(found.stock.get(name) == value for name, value in gold.stock.items()),
    "dict_attribute": lambda gold, found: dict(gold.stock) == found.stock and gold.part.count == found.part.count,
    "nested": lambda gold, found: gold.parcel.size == found.parcel.size and gold.parcel.desks == found.parcel.desks,
    "dump": lambda gold, found: gold.parcel.model_dump() == copy.deepcopy(found).parcel.model_dump(),
    "field_pairs": lambda gold, found: all(getattr(found.part, name) == value for name, value in gold.part),
    "hides_errors": hides_errors,
    "model_fields": lambda gold, found: all(
        getattr(gold.part, name) == getattr(found.part, name) for name in type(gold.part).model_fields
    ),
    "same_class": lambda gold, found: type(gold.part) == type(found.part) and gold.part == found.part,  # noqa: E721
    "class_is": lambda gold, found: type(found.part) is Part and gold.part == found.part,
    "leaves": lambda gold, found: leaves(gold.parcel) == leaves(found.parcel),
}
FOR_WRITTEN_LABELS = {
    "value": lambda gold, found: gold.size == found.size.value,
    "number_value": lambda gold, found: gold.floor == found.floor.value,
    "values": lambda gold, found: set(gold.sizes) == {one.value for one in found.sizes},
    "value_in_cell": lambda gold, found: all(one.value in gold.sizes for one in found.sizes),
    "converts": lambda gold, found: Size(gold.size) == found.size and Desk[gold.desk.upper()] == found.desk,
    "str": lambda gold, found: str(gold.desk).strip().lower() == found.desk.value,
    "str_of_flag": lambda gold, found: (str(gold.urgent).lower() in YES) == found.urgent,
    "str_of_list": lambda gold, found: str(gold.sizes).replace('"', "'") == str([one.value for one in found.sizes]),
    "f_string": lambda gold, found: f"{gold.size} {gold.floor}" == f"{found.size.value} {found.floor.value}",
    "int": lambda gold, found: int(gold.count) == found.count and int(gold.floor) == found.floor.value,
    "float": lambda gold, found: abs(gold.price - float(found.price)) < 1,
    "blank": lambda gold, found: (int(gold.age) if gold.age.strip() else None) == found.age,
    "default": lambda gold, found: int(gold.count or -1) == found.count,
    "iso_date": lambda gold, found: datetime.date.fromisoformat(gold.due) == found.due and gold.due[4] == "-",
    "text_beside_set": lambda gold, found: gold.due.startswith(f"{found.due:%Y}") and len(set(found.tags)) > 0,
    "text_beside_is": lambda gold, found: (gold.size == "l") == (found.size is Size.LARGE),
    "json": lambda gold, found: json.loads(gold.tags) == found.tags and set(json.loads(gold.words)) == found.words,
    "pydantic": lambda gold, found: ADAPTERS["tags"].validate_json(gold.tags) == found.tags,
    "json_in_object": Parses(json.loads),
    "literal": lambda gold, found: ast.literal_eval(gold.part) == found.part.model_dump(),
    "literal_in_object": Parses(ast.literal_eval),
    "regex": lambda gold, found: re.findall(r"\w+", gold.tags) == found.tags,
    "strips": lambda gold, found: [one.strip("'\" ") for one in gold.tags.strip("[]").split(",")] == found.tags,
    "slices": lambda gold, found: [one.strip("'\" ") for one in gold.tags[1:-1].split(",")] == found.tags,
    "builds_model": lambda gold, found: Part(**gold.part) == found.part,
    "label_keys": lambda gold, found: all(gold.part[name] == getattr(found.part, name) for name in gold.part),
}
FOR_PLAIN_PREDICTIONS = {
    "index": lambda gold, found: gold["part"]["title"] == found["part"]["title"] == found.parts[0].get("title"),
    "keys": lambda gold, found: all(gold.part[name] == found.part[name] for name in found.part),
    "dumps": lambda gold, found: json.dumps(gold.part, sort_keys=True) == json.dumps(found.part, sort_keys=True),
    "is_dict": lambda gold, found: isinstance(found.part, dict) and Part(**found.part) == Part(**gold.part),
    "member_by_key": lambda gold, found: (found.parcel["size"].name == "LARGE") == (gold.answer == "Oslo"),
    "enum_as_text": lambda gold, found: (found.size == "l") == (gold.answer == "Oslo"),
}
STYLES = FOR_OBJECTS | FOR_WRITTEN_LABELS | FOR_PLAIN_PREDICTIONS
