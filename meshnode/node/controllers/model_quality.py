"""Measures model quality in the background with the app's examples.

Each model gets `SAMPLE_SIZE` examples at first, then one every `CHECK_INTERVAL_S`: a few hundred short calls a day.
`meshnode spend` lists them under their own program name.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import cycle, islice
from typing import Any

import msgspec

from meshnode.core.logs import get_logger
from meshnode.errors import MeshError
from meshnode.evaluation.datasets import read_examples
from meshnode.evaluation.metrics import Metric, find, score
from meshnode.models import python_api
from meshnode.models.request_types import Answer, Call, Origin
from meshnode.models.routing.model_groups import ModelGroup

SAMPLE_SIZE = 20
CHECK_INTERVAL_S = 600.0
WARMUP_INTERVAL_S = 0.2  # interval between the initial checks
MOST_EXAMPLES = 1000  # per file; further examples are ignored
#: Example fields that may hold the prompt, in order of preference.
QUESTIONS = ("messages", "question", "prompt", "input", "text")

log = get_logger("meshnode.controllers")


def _read(path: str, encoding: str | None) -> list[dict[str, Any]]:
    return list(islice(read_examples(path, encoding=encoding), MOST_EXAMPLES))


class QualityMonitor:
    """Scores the models of one group. own: the app's metrics."""

    def __init__(self, chooser: ModelGroup, own: Mapping[str, Metric]) -> None:
        self._chooser = chooser
        self._own = own
        self._scores = {model: deque[float](maxlen=SAMPLE_SIZE) for model in chooser.settings.any_of}

    def of(self, model: str) -> float | None:
        """Return a model's mean recent score, or None if there are too few samples."""
        scores = self._scores[model]
        return sum(scores) / len(scores) if len(scores) == SAMPLE_SIZE else None

    async def run(self) -> None:
        """Run quality checks until cancelled. Logs an error and returns if the examples are unusable."""
        settings = self._chooser.settings
        try:
            metric = find(settings.metric, self._own)
            examples = await asyncio.to_thread(_read, settings.examples or "", settings.encoding)
        except MeshError as error:
            log.error(
                "model quality checks disabled: cannot load the metric or examples",
                model=self._chooser.name,
                error=str(error),
            )
            return
        await asyncio.gather(*(self._check_model(model, metric, cycle(examples)) for model in settings.any_of))

    async def _check_model(self, model: str, metric: Metric, examples: Iterator[dict[str, Any]]) -> None:
        for example in examples:
            try:
                response = await python_api.chat(self._request, model, _question(example), temperature=0.0, reuse=False)
                answered = await asyncio.to_thread(score, metric, example, {"answer": response.text})
            except MeshError:
                await asyncio.sleep(WARMUP_INTERVAL_S * 10)  # an outage says nothing about quality
                continue
            except Exception as error:
                log.warning("failed to score an example", model=self._chooser.name, error=repr(error))
                answered = 0.0
            self._scores[model].append(answered)
            await asyncio.sleep(WARMUP_INTERVAL_S if len(self._scores[model]) < SAMPLE_SIZE else CHECK_INTERVAL_S)

    async def _request(self, call: Call) -> Answer:
        origin = Origin(program=f"examples of {self._chooser.name}")
        return await self._chooser.ask_one(call.model, msgspec.structs.replace(call, origin=origin))


def _question(example: Mapping[str, Any]) -> Any:
    """Return an example's prompt: its question, or else all fields except the answer."""
    for field in QUESTIONS:
        if example.get(field):
            value = example[field]
            return value if field == "messages" and isinstance(value, list) else str(value)
    return "\n".join(f"{name}: {value}" for name, value in example.items() if name != "answer")
