"""Requests to `mesh/NAME` are attributed to their program and run, from any thread or task."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextvars import Context
from typing import Any
from urllib.parse import parse_qsl

import dspy
import pytest

from meshnode.integrations.dspy_provider import SETTING, _key
from meshnode.models.gateway_address import GatewayAddress
from meshnode.programs.tasks.ownership import begin_call, current_owner

REACH = GatewayAddress("http://127.0.0.1:1/v1", "key")


def whose() -> dict[str, str]:
    """Return the attribution for a request made in this context."""
    return dict(parse_qsl(_key(REACH).partition("/")[2]))


class Asks(dspy.Module):
    """Calls a model in a configurable way."""

    def __init__(self, send: Callable[[], Any]) -> None:
        super().__init__()
        self.way = send

    def forward(self) -> Any:
        return self.way()


def in_threads_of_dspy() -> Any:
    found = dspy.Parallel(num_threads=2, disable_progress_bar=True)([(Asks(whose), {}), (Asks(whose), {})])
    assert found[0] == found[1]
    return found[0]


def in_a_thread() -> Any:
    found: list[Any] = []
    thread = threading.Thread(target=lambda: found.append(whose()))
    thread.start()
    thread.join()
    return found[0]


def in_a_task() -> Any:
    return asyncio.run(asyncio.wait_for(asyncio.to_thread(whose), 10))


def as_a_worker_does(names: tuple[str, str, str, str], work: Callable[[], Any]) -> Any:
    def run() -> Any:
        begin_call(names)
        with dspy.context(**{SETTING: current_owner()}):
            return work()

    return Context().run(run)


@pytest.mark.parametrize("way", [whose, in_threads_of_dspy, in_a_thread, in_a_task])
def test_program_is_attributed_from_any_thread_or_task(way: Callable[[], Any]) -> None:
    assert as_a_worker_does(("qa", "r1", "", ""), Asks(way)) == {"program": "qa", "run": "r1"}
    assert whose() == {}, "it is over"


def test_concurrent_programs_attribute_dspy_threads_exactly_and_others_by_common_fields() -> None:
    def beside(send: Callable[[], Any]) -> Any:
        return as_a_worker_does(("other", "r1", "", ""), lambda: as_a_worker_does(("qa", "r1", "", ""), send))

    assert beside(in_threads_of_dspy) == {"program": "qa", "run": "r1"}
    assert beside(in_a_thread) == {"run": "r1"}


def test_outside_workers_the_outermost_user_module_is_the_program() -> None:
    assert Asks(whose)() == {"program": "Asks"}
    assert Asks(in_threads_of_dspy)() == {"program": "Asks"}
