"""What one run of a program did, for who looks at its row later: the models it asked, and its steps.

A worker keeps it while a program runs whose evaluation is kept, and sends it with the result. DSPy's programs tell
their steps by themselves, one for each predictor. Any other program may:

    from meshnode import account
    account.step("search", {"query": query}, {"found": titles})
"""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import ContextVar
from typing import Any

import msgspec

from meshnode.core.text.json_text import to_json
from meshnode.usage import Tally, Use, counted_also

MAX_STEPS = 200
MAX_STEP_BYTES = 64 * 1024  # of what went into a step, and of what came out


class Step(msgspec.Struct, array_like=True, frozen=True):
    """One thing that a program did, by name; inputs and outputs are JSON, or the beginning of it."""

    name: str
    inputs: str = ""
    outputs: str = ""


class Account(msgspec.Struct, array_like=True):
    """The requests to models, by model, and the steps in their order; `left_out` steps were too many."""

    uses: list[Use] = []
    steps: list[Step] = []
    left_out: int = 0


class Keeping:
    """The account of the run that is under way here. Any thread of it may add to it."""

    def __init__(self) -> None:
        self._models = Tally()
        self._steps: list[Step] = []
        self._left_out = 0
        counted_also.set(self._models)
        _kept.set(self)

    def add(self, step: Step) -> None:
        """One more step, if there is room."""
        if len(self._steps) < MAX_STEPS:
            self._steps.append(step)
        else:
            self._left_out += 1

    def told(self) -> Account | None:
        """All of it; None if there is nothing to tell."""
        uses = self._models.take()
        return Account(uses, self._steps, self._left_out) if uses or self._steps else None


_kept: ContextVar[Keeping | None] = ContextVar("meshnode_account", default=None)


def step(name: str, inputs: Any = None, outputs: Any = None) -> None:
    """Tell a step of the program that runs here. Where nobody keeps an account it costs nothing."""
    if (keeping := _kept.get()) is not None:
        keeping.add(step_of(name, inputs, outputs))


def steps(found: Iterable[tuple[str, Any, Any]]) -> None:
    """Tell several at once, as `step` takes them."""
    if _kept.get() is not None:
        for one in found:
            step(*one)


def step_of(name: str, inputs: Any, outputs: Any) -> Step:
    """A step as it travels."""
    return Step(str(name), _text(inputs), _text(outputs))


def _text(value: Any) -> str:
    if value is None:
        return ""
    text = to_json(value, repr)
    if len(text) <= MAX_STEP_BYTES:
        return text.decode()
    return text[:MAX_STEP_BYTES].decode("utf-8", "ignore") + "…"
