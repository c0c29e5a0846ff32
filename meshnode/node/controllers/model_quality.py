"""How good models are: asked some of the app's own examples now and then, beside the calls of users.

The first `ENOUGH` examples go to each model one after the other, then one each `ASK_S`. So it costs some hundred short
calls a day. They are told under a program's name of their own by `meshnode spend`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import cycle, islice
from typing import Any

import msgspec
import structlog

from meshnode.errors import MeshError
from meshnode.evaluation.datasets import read_examples
from meshnode.evaluation.metrics import Metric, find, score
from meshnode.models import python_api
from meshnode.models.model_groups import Chooser
from meshnode.models.request_types import Answer, Call, Origin

ENOUGH = 20
ASK_S = 600.0
HURRY_S = 0.2  # between the first ones
MOST_EXAMPLES = 1000  # of a file; the rest is not looked at
#: Fields of an example that hold the question, the first that is there.
QUESTIONS = ("messages", "question", "prompt", "input", "text")

log = structlog.get_logger("meshnode.controllers")


def _read(path: str) -> list[dict[str, Any]]:
    return list(islice(read_examples(path), MOST_EXAMPLES))


class Quality:
    """Of the models behind one name. own: the app's metrics."""

    def __init__(self, chooser: Chooser, own: Mapping[str, Metric]) -> None:
        self._chooser = chooser
        self._own = own
        self._scores = {model: deque[float](maxlen=ENOUGH) for model in chooser.settings.any_of}

    def of(self, model: str) -> float | None:
        """The mean score of its newest answers; None: too few by now."""
        scores = self._scores[model]
        return sum(scores) / len(scores) if len(scores) == ENOUGH else None

    async def keep(self) -> None:
        """Ask until cancelled, or until the examples can't be used: that is logged."""
        settings = self._chooser.settings
        try:
            metric = find(settings.metric, self._own)
            examples = await asyncio.to_thread(_read, settings.examples or "")
        except MeshError as error:
            log.error("nobody can tell how good its models are", model=self._chooser.name, error=str(error))
            return
        await asyncio.gather(*(self._keep(model, metric, cycle(examples)) for model in settings.any_of))

    async def _keep(self, model: str, metric: Metric, examples: Iterator[dict[str, Any]]) -> None:
        for example in examples:
            try:
                said = await python_api.chat(self._ask, model, _question(example), temperature=0.0, reuse=False)
                answered = await asyncio.to_thread(score, metric, example, {"answer": said.text})
            except MeshError:
                await asyncio.sleep(HURRY_S * 10)  # it can't be reached: that tells nothing of its answers
                continue
            except Exception as error:
                log.warning("an example can't be judged", model=self._chooser.name, error=repr(error))
                answered = 0.0
            self._scores[model].append(answered)
            await asyncio.sleep(HURRY_S if len(self._scores[model]) < ENOUGH else ASK_S)

    async def _ask(self, call: Call) -> Answer:
        origin = Origin(program=f"examples of {self._chooser.name}")
        return await self._chooser.ask_one(call.model, msgspec.structs.replace(call, origin=origin))


def _question(example: Mapping[str, Any]) -> Any:
    """What a model is asked: the example's question, or all of it but the answer."""
    for field in QUESTIONS:
        if example.get(field):
            value = example[field]
            return value if field == "messages" and isinstance(value, list) else str(value)
    return "\n".join(f"{name}: {value}" for name, value in example.items() if name != "answer")
