"""Misbehaving programs and metrics, keyed by failure mode."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

import meshnode

app = meshnode.App()
log = logging.getLogger("wild")
HALF = "half an emoji: \ud83d"


class Silent(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")

    __repr__ = __str__


class Hidden(type):
    @property
    def __name__(cls) -> str:  # type: ignore[override]
        raise AttributeError("no name")


class Odd(BaseException, metaclass=Hidden):
    __notes__ = 3
    code = object()

    def __getattribute__(self, name: str) -> Any:
        raise ValueError(name)


class Derived(meshnode.MeshError):
    code = 5  # type: ignore[assignment]

    def __init__(self) -> None:
        """Without the base's."""


def raises(error: Callable[[], BaseException]) -> Callable[[], Any]:
    def run() -> Any:
        raise error()

    return run


def recurse() -> Any:
    return recurse()


def chain() -> Any:
    error: Exception = ValueError("first")
    for number in range(2_000):
        following = ValueError(str(number))
        following.__context__ = error
        error = following
    raise error


def fork() -> dict[str, Any]:
    if os.fork() == 0:
        sys.exit(3)
    return {"answer": "fine"}


def printing() -> dict[str, Any]:
    sys.stdout.write(f"{HALF}\n")
    sys.stdout.close()
    sys.stderr.write("still here\n")
    print("still here")
    log.warning("%d of %s", "wrong", "arguments")
    log.log(25, "a level of its own: %s", HALF)
    return {"answer": "fine"}


def shell() -> dict[str, Any]:
    subprocess.run(["/bin/sh", "-c", "echo of a shell; exit 3"], check=False)
    return {"answer": "fine"}


def spin() -> Any:
    while True:
        pass


def deaf() -> Any:
    while True:
        with contextlib.suppress(BaseException):
            time.sleep(0.01)


#: Each raises, and is one failed row.
RAISE: dict[str, Callable[[], Any]] = {
    "half an emoji": raises(lambda: ValueError(HALF)),
    "no text": raises(Silent),
    "odd": raises(Odd),
    "derived": raises(Derived),
    "exit": lambda: sys.exit(0),
    "interrupt": raises(KeyboardInterrupt),
    "generator exit": raises(GeneratorExit),
    "cancelled": raises(asyncio.CancelledError),
    "stop": raises(StopIteration),
    "group": raises(lambda: BaseExceptionGroup("many", [Silent(), SystemExit(3)])),
    "syntax": raises(lambda: SyntaxError("bad", ("f", "line", "offset", 5))),
    "huge": raises(lambda: ValueError("x" * 30_000_000)),
    "recursion": recurse,
    "chain": chain,
    "no dict": lambda: HALF,
    "no value": lambda: {"answer": object()},
    "itself": lambda: (value := {}, value.update(answer=value), value)[2],  # type: ignore[var-annotated,func-returns-value]
}
#: These succeed, with side effects that must not affect other runs.
ANSWER: dict[str, Callable[[], Any]] = {
    "text": lambda: {"answer": HALF, HALF: [HALF]},
    "print": printing,
    "fork": fork,
    "shell": shell,
    "settings": lambda: {"answer": "fine" if meshnode.Config().port else ""},  # a program may be a client itself
}
#: These crash their worker.
CRASH: dict[str, Callable[[], Any]] = {
    "os._exit": lambda: os._exit(0),
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "segfault": lambda: ctypes.string_at(0),
}
#: These hang until interrupted.
HANG: dict[str, Callable[[], Any]] = {"sleep": lambda: time.sleep(3600), "spin": spin, "deaf": deaf}
WAYS = {**RAISE, **ANSWER, **CRASH, **HANG}


@app.program("wild")
def wild() -> Any:
    return lambda inputs: WAYS[inputs["way"]]()


@app.program("wild_async")
def wild_async() -> Any:
    async def run(inputs: dict[str, Any]) -> Any:
        async def inner() -> Any:
            return WAYS[inputs["way"]]()

        return await asyncio.get_running_loop().create_task(inner()) if inputs.get("task") else await inner()

    return run


@app.program("stops_loop")
def stops_loop() -> Any:
    async def run(_: dict[str, Any]) -> dict[str, Any]:
        asyncio.get_running_loop().stop()
        await asyncio.sleep(0)
        return {"answer": "fine"}

    return run


@app.program("good")
def good() -> Any:
    return lambda inputs: {"answer": inputs["text"]}


@app.program("bad_builder")
def bad_builder() -> Any:
    raise KeyboardInterrupt(HALF)


@app.metric("fine")
def fine(_example: Any, prediction: Any, _trace: Any = None) -> bool:
    return "answer" in prediction


@app.metric("wild")
def wild_metric(example: Any, _prediction: Any, _trace: Any = None) -> Any:
    return WAYS[example["way"]]()
