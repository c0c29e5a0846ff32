"""A program driven by its input, so that tests can generate arbitrary sequences of behaviors."""

from __future__ import annotations

import datetime
import enum
import itertools
import random
import threading
import time
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

import dspy
import numpy
from pydantic import BaseModel


class Mood(enum.Enum):
    GOOD = "good"


@dataclass
class Note:
    text: str
    mood: Mood = Mood.GOOD


class Report(BaseModel):
    notes: list[Any]


class Pair(NamedTuple):
    left: Any
    right: Any


class Failed(Exception):
    pass


class Memory:
    def __init__(self) -> None:
        self.notes: list[Note] = []
        self.lock = threading.Lock()


class Search:
    """Finds the first of its texts."""

    def __init__(self, *texts: str) -> None:
        self.texts = texts

    def __call__(self, question: str) -> str:
        return f"{self.texts[0]} for {question}"


ODD: dict[str, Callable[[], Any]] = {
    "numpy scalar": lambda: numpy.float64(0.7),
    "numpy array": lambda: [numpy.arange(3).tolist(), numpy.int8(3)],
    "dataclass": lambda: Note("x"),
    "model": lambda: Report(notes=[Note("y"), 1]),
    "enum": lambda: {Mood.GOOD: [Mood.GOOD]},
    "named tuple": lambda: Pair(1, (2, {3})),
    "dicts": lambda: [OrderedDict(b=1, a=2), Counter("aab"), defaultdict(list, a=[1]), {(1, "x"): None}],
    "standard": lambda: [Path("a"), Decimal("1.50"), datetime.date(2026, 1, 2), deque([1], maxlen=2), 2**70, b"\xff"],
    "tool results": lambda: dspy.ToolCallResults(tool_call_results=[{"name": "t", "value": Note("z")}]),
    "prediction": lambda: dspy.Prediction(inner=dspy.Example(a=1).with_inputs("a")),
    "nothing": lambda: None,
}
FAILURES: dict[str, Callable[[], Exception]] = {
    "ValueError": lambda: ValueError("no", 2),
    "KeyError": lambda: KeyError("key"),
    "own": lambda: Failed("mine"),
}


class Drawn(dspy.Module):
    def __init__(self) -> None:
        super().__init__()
        self.ask = dspy.Predict("question -> answer")
        self.best = dspy.BestOfN(dspy.Predict("question -> answer"), N=2, reward_fn=_never, threshold=1.0)
        self.turns: list[dict[str, Any]] = []
        self.calls = 0
        self.seen: dict[str, int] = {}
        self.memory = Memory()
        self.search = Search("a text")
        self.words = ["the"]
        self.keep = _keeping()
        self.index = numpy.zeros(200_000)
        self.dice = [random.Random(1), numpy.random.default_rng(2)]
        self.ids = itertools.count(3)

    def forward(self, steps: list[tuple[str, str]], log: str, given: Any = None) -> Any:
        found: list[Any] = [given, repr(given)]
        for number, (step, argument) in enumerate(steps):
            found.append(getattr(self, f"_{step}")(argument, number, log))
        return dspy.Prediction(found=found, words=list(self.words), tenant=dspy.settings.get("tenant"))

    def _ask(self, argument: str, number: int, _: str) -> Any:
        question = f"{argument} {number} after {[turn['q'] for turn in self.turns]}"
        return (self.best if argument == "best" else self.ask)(question=question).answer

    def _remember(self, argument: str, number: int, _: str) -> Any:
        """Mutate one of the kinds of state that programs hold."""
        match argument:
            case "turns":
                self.turns.append({"q": number})
            case "number":
                self.calls += 1
            case "seen":
                self.seen[str(number)] = self.calls
            case "memory":
                with self.memory.lock:
                    self.memory.notes.append(Note(str(number)))
            case "closure":
                return self.keep(number)
            case "new":
                self.latest = number
            case "window":
                self.turns = [*self.turns, {"q": -number}][-2:]
            case "chance":
                return [self.dice[0].random(), float(self.dice[1].random()), next(self.ids)]
            case "index":
                self.index[number] += 1
        return [
            self.calls,
            dict(self.seen),
            len(self.memory.notes),
            getattr(self, "latest", None),
            float(self.index.sum()),
        ]

    def _act(self, argument: str, number: int, log: str) -> Any:
        """Perform a side effect that must happen only once."""
        with open(log, "a") as file:
            file.write(f"{argument} {number} {self.search(argument)}\n")

    def _give(self, argument: str, _number: int, _log: str) -> Any:
        return ODD[argument]()

    def _fail(self, argument: str, _number: int, _log: str) -> Any:
        raise FAILURES[argument]()

    def _wait(self, argument: str, _number: int, _log: str) -> Any:
        time.sleep(float(argument))


STEPS: dict[str, list[str]] = {
    "ask": ["json", "best"],
    "remember": ["turns", "number", "seen", "memory", "closure", "new", "window", "chance", "index"],
    "act": ["mail", "order"],
    "give": list(ODD),
    "fail": list(FAILURES),
    "wait": ["0.01"],
}


def _never(_args: Any, _prediction: Any) -> float:
    return 0.0


def _keeping() -> Callable[[int], list[int]]:
    kept: list[int] = []

    def keep(number: int) -> list[int]:
        kept.append(number)
        return list(kept)

    return keep
