"""Connects a node's models to its controllers. Imported only if it serves models."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

from meshnode.core.runtime.task_supervisor import Supervisor
from meshnode.models.routing.model_groups import MIN_SAMPLES, ModelGroup
from meshnode.models.routing.server_pool import ServerPool
from meshnode.node.controllers.concurrency_limit import ConcurrencyController
from meshnode.node.controllers.concurrency_limit import fact as of_endpoint
from meshnode.node.controllers.model_choice import ModelChoiceController, fact, spent
from meshnode.node.controllers.model_quality import QualityMonitor
from meshnode.node.controllers.parameters import TunableParameter
from meshnode.node.controllers.proposals import Value
from meshnode.node.controllers.service import Controllers

if TYPE_CHECKING:
    from meshnode.evaluation.metrics import Metric
    from meshnode.models.endpoints.local import Endpoint
    from meshnode.models.service import Models


class ModelBindings:
    """Keeps model parameters in sync with reloads and supplies their statistics."""

    def __init__(
        self, controllers: Controllers, models: Models, metrics: Mapping[str, Metric], supervisor: Supervisor
    ) -> None:
        self._controllers = controllers
        self._models = models
        self._metrics = metrics
        self._supervisor = supervisor
        self._known: dict[str, Endpoint | ModelGroup] = {}
        self._answered: dict[str, tuple[float, int]] = {}
        self._quality: dict[str, tuple[QualityMonitor, asyncio.Task[None]]] = {}

    def __call__(self) -> Mapping[str, float]:
        """Return the current statistics."""
        own: dict[str, Endpoint | ModelGroup] = {}
        for name, model in self._models.own.items():
            if isinstance(model, ServerPool):
                own |= {f"{name}#{number}": server for number, server in enumerate(model.servers, 1)}
            else:
                own[name] = model
        for name in [name for name, known in self._known.items() if own.get(name) is not known]:
            self._forget(name)
        facts: dict[str, float] = {}
        for name, endpoint in own.items():
            if name not in self._known:
                self._known[name] = endpoint
                self._attach(name, endpoint)
            if isinstance(endpoint, ModelGroup):
                facts |= self._of_chooser(endpoint)
            else:
                facts |= self._of_endpoint(name, endpoint)
        return facts

    def _attach(self, name: str, endpoint: Endpoint | ModelGroup) -> None:
        if isinstance(endpoint, ModelGroup):
            self._attach_chooser(name, endpoint)
            return
        limits = ConcurrencyController(name)
        endpoint.on_answered = lambda at_once, took_s, size: limits.answered(at_once, took_s, size, time.time())

        def write(value: Value) -> None:
            assert isinstance(value, int)
            endpoint.parallel = value

        fixed = endpoint.settings.parallel
        read = partial(getattr, endpoint, "parallel")
        parameter = TunableParameter(
            name=f"limits {name}", kind="limits", fixed=fixed, read=read, write=write, most=4 * fixed
        )
        self._controllers.engine.attach(parameter, limits)

    def _attach_chooser(self, name: str, chooser: ModelGroup) -> None:
        settings, engine = chooser.settings, self._controllers.engine
        parameter_name = f"models {name}"

        def write(value: Value) -> None:
            assert isinstance(value, str)
            chooser.preferred = value

        def evaluate() -> None:
            """Rerun the model choice on each request, so that a slow model loses traffic before the periodic step."""
            engine.evaluate(parameter_name, self._of_chooser(chooser), time.time())

        parameter = TunableParameter(
            name=parameter_name,
            kind="models",
            fixed=settings.any_of[0],
            read=partial(getattr, chooser, "preferred"),
            write=write,
            choices=settings.any_of,
        )
        engine.attach(
            parameter,
            ModelChoiceController(name, settings.any_of, floor=settings.floor, second_usd=settings.second_usd),
        )
        chooser.on_call = evaluate

    def _of_chooser(self, chooser: ModelGroup) -> dict[str, float]:
        mode = self._controllers.engine.mode_of("models").mode
        chooser.tries = mode == "act"
        name, now = chooser.name, time.monotonic()
        if chooser.settings.examples is not None and (mode == "off") == (name in self._quality):
            self._set_quality_checks(chooser, mode != "off")
        quality = self._quality.get(name)
        facts = {}
        for model, seen in chooser.seen.items():
            if seen.calls >= MIN_SAMPLES or model == chooser.preferred:
                facts[fact(name, model, "took")] = seen.took(now)
                facts[fact(name, model, "usd")] = seen.usd
                facts[fact(name, model, "failed")] = seen.failed
            if quality is not None and (share := quality[0].of(model)) is not None:
                facts[fact(name, model, "quality")] = share
        preferred = chooser.seen[chooser.preferred]
        facts[spent(name)] = preferred.usd + preferred.took(now) * chooser.settings.second_usd
        return facts

    def _set_quality_checks(self, chooser: ModelGroup, wanted: bool) -> None:
        """Start or stop quality checks, which cost money."""
        if wanted:
            quality = QualityMonitor(chooser, self._metrics)
            keeping = self._supervisor.start(f"examples of {chooser.name}", quality.run)
            self._quality[chooser.name] = quality, keeping
        else:
            self._quality.pop(chooser.name)[1].cancel()

    def _of_endpoint(self, name: str, endpoint: Endpoint) -> dict[str, float]:
        now, answered = time.monotonic(), endpoint.statistics.answered
        before, self._answered[name] = self._answered.get(name), (now, answered)
        if before is None or now <= before[0] or answered == before[1]:
            return {}
        rate = (answered - before[1]) / (now - before[0])
        return {of_endpoint(name, "waiting"): float(endpoint.waiting), of_endpoint(name, "answers"): rate}

    def _forget(self, name: str) -> None:
        endpoint = self._known.pop(name)
        self._answered.pop(name, None)
        self._controllers.engine.detach(f"{'models' if isinstance(endpoint, ModelGroup) else 'limits'} {name}")
        if (quality := self._quality.pop(name, None)) is not None:
            quality[1].cancel()
