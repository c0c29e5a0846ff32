"""Untidy data sets, and a model whose true score on each is known.

The model knows 30 % of the tickets, every ticket whose topics all have a demo, and every ticket that is itself a demo.
"""

import random
import re
import zlib
from collections import Counter
from functools import cache, lru_cache
from statistics import fmean

import msgspec

from meshnode.core.serialization import pack, unpack
from meshnode.errors import InvalidInput
from meshnode.evaluation.scheduler.messages import TaskReply
from meshnode.optimization.optimizer import optimize
from meshnode.programs.adapters import Predictor
from tests.meshnode.optimization.demos.world import World
from tests.simulation.replication.loop import run

WORDS = [f"w{number}" for number in range(900)]


def ticket(rng, topic, words=8):
    """Return a row. Its text names its topic, or several."""
    topics = " ".join(topic) if isinstance(topic, list) else topic
    filler = " ".join(rng.choices(WORDS, k=words))
    return {"text": f"{topics} {filler} no{rng.getrandbits(40)}", "topic": topic}


def tidy(rng, count, topics=12, words=8):
    return [ticket(rng, f"topic{rng.randrange(topics)}", words) for _ in range(count)]


def with_extra_columns(rows):
    return [
        {"created": f"day {number % 50}", **row, "raw": f"secret{number} " * 400} for number, row in enumerate(rows)
    ]


def rare_class(rng, count):
    return [ticket(rng, "topic1" if rng.random() < 0.02 else "topic0") for _ in range(count)]


def untidy_labels(rng, count):
    rows = tidy(rng, count, 6)
    for row in rng.sample(rows, count // 8):
        topic = row["topic"]
        row["topic"] = rng.choice(["", None, f"{topic} ", topic.title(), f"tpoic{rng.randrange(999)}"])
    return rows


def many_labels_evenly(rng, count):
    return [ticket(rng, f"topic{number % 150}") for number in range(count)]


def long_tail(rng, count):
    drawn = rng.choices(range(300), [1 / rank for rank in range(1, 301)], k=count)
    return [ticket(rng, f"topic{number}") for number in drawn]


def several_labels(rng, count):
    weights = [1 / rank for rank in range(1, 21)]
    drawn = (rng.choices(range(20), weights, k=rng.randint(1, 3)) for _ in range(count))
    return [ticket(rng, [f"topic{number}" for number in sorted(set(own))]) for own in drawn]


def near_copies(rng, count):
    """No demo helps, except one of the same ticket."""
    rows = [{**row, "topic": f"other{rng.randrange(4)}"} for row in tidy(rng, count // 3)]
    forms = ("{}", "Re: {} ", "{} Sent from my phone")
    return [{**row, "text": form.format(row["text"])} for row in rows for form in forms]


#: (rng, count) -> rows, and the usual count
SHAPES = {
    "extra columns": (lambda rng, count: with_extra_columns(tidy(rng, count, 40)), 240),
    "sorted rows": (lambda rng, count: sorted(tidy(rng, count, 100), key=lambda row: row["topic"]), 400),
    "rare class": (rare_class, 600),
    "untidy labels": (untidy_labels, 300),
    "many labels": (lambda rng, count: tidy(rng, count, 150), 450),
    "many labels evenly": (many_labels_evenly, 900),
    "long tail": (long_tail, 400),
    "several labels": (several_labels, 300),
    "near-copies": (near_copies, 210),
    "long passages": (lambda rng, count: tidy(rng, count, 20, words=400), 160),
}


def rows_of(shape, seed=0, count=None):
    make, usual = SHAPES[shape]
    return make(random.Random(f"{shape} {seed}"), count or usual)


def topics_in(value):
    return set(re.findall(r"topic\d+", str(value)))


def number_of(row):
    return row["text"].rpartition(" no")[2].split()[0]


@lru_cache(8)
def shown_in(state):
    """Return the tickets and the topics of a state's demos."""
    demos = msgspec.json.decode(state).get("demos", ())
    return set(map(number_of, demos)) | topics_in([demo["topic"] for demo in demos])


def is_right(number, topics, shown):
    return zlib.crc32(number.encode()) % 100 < 30 or number in shown or (bool(topics) and topics <= shown)


@cache
def new_tickets(shape):
    return [(number_of(row), topics_in(row["topic"])) for row in rows_of(shape, "new", 3000)]


def true_score(shape, demos):
    shown = shown_in(msgspec.json.encode({"demos": demos}))
    return 100 * fmean(is_right(*one, shown) for one in new_tickets(shape))


class ShapeWorld(World):
    """Runs the model as a DSPy program `text -> topic`. columns: how often the metric has seen each."""

    def __init__(self, nodes=1, choices=()):
        super().__init__(nodes)
        self.columns = Counter()
        predictor = Predictor("self", ["text"], ["topic"], "", 0, choices={"topic": [*choices]} if choices else {})
        saved = {"signature": {}, "lm": None}
        for mesh in self.meshes:
            mesh.described = {"inputs": ["text"], "predictors": msgspec.to_builtins([predictor]), "saved_state": saved}

    async def work(self, task, _caller, _number=0):
        example = unpack(task.example)
        if example is None:  # a check that the program can be built
            raise InvalidInput("its inputs are a mapping by name, not a NoneType")
        self.columns.update(example.keys())
        score = is_right(number_of(example), topics_in(example["topic"]), shown_in(task.state or b"{}"))
        return TaskReply(pack({"topic": "any"}), float(score))

    def search(self, how, rows, k="auto", **options):
        """Return the result of `select` or `optimize`, and its demos."""
        if how == "select":
            chosen = self.select(rows, k, **options)
            return chosen, chosen.demos
        found = []

        async def work():
            found.append(await optimize(self.meshes[0], "color", rows, max_demos=k, keep=False, **options))

        run(self.loop, work())
        return found[0], found[0].state.get("demos", [])
