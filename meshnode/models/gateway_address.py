"""How a process reaches a door: its node's worker processes are told by their environment."""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping
from contextvars import ContextVar
from typing import TypeAlias
from urllib.parse import urlencode, urlsplit
from weakref import WeakSet

import msgspec

from meshnode.errors import AppError

#: For worker processes; no settings of a node.
BASE_VARIABLE = "_MESHNODE_MODELS_BASE"
KEY_VARIABLE = "_MESHNODE_MODELS_KEY"


#: A program, the run that it belongs to, and the mark of the single task (`meshnode.programs.tasks.abandoned`).
Names: TypeAlias = tuple[str, str, str]


class _Run:
    __slots__ = ("__weakref__", "names")

    def __init__(self, names: Names) -> None:
        self.names = names


class RunningHere:
    """The programs that go on in this worker process, and their runs. Each has a context, and is over when that is.

    A thread that a program starts has a context of its own. What it does is told by what all that go on here have in
    common: mostly that is all, for an evaluation's rows are of one program and one run.
    """

    def __init__(self) -> None:
        self._here: ContextVar[_Run | None] = ContextVar("running_here", default=None)
        self._all: WeakSet[_Run] = WeakSet()
        self._changing = threading.Lock()

    def set(self, names: Names) -> None:
        """A program begins in this context."""
        run = _Run(names)
        self._here.set(run)
        with self._changing:
            self._all.add(run)

    def get(self) -> Names | None:
        """What goes on in this context."""
        run = self._here.get()
        return None if run is None else run.names

    def common(self) -> Names:
        """What all that go on have in common; empty where they differ."""
        with self._changing:
            names = [run.names for run in self._all]
        program, run, mark = ({one[place] for one in names} for place in range(3))
        return _only(program), _only(run), _only(mark)


def _only(found: set[str]) -> str:
    return found.pop() if len(found) == 1 else ""


running_here = RunningHere()


class Reach(msgspec.Struct, frozen=True):
    """base: the address that clients of OpenAI's interface take, "http://127.0.0.1:7705/v1"."""

    base: str
    key: str

    @classmethod
    def at(cls, http: str, key: str) -> Reach:
        """The door of a node that serves HTTP at "host:port"."""
        return cls(f"http://{http}/v1", key)

    @property
    def environment(self) -> Mapping[str, str]:
        """Variables for the environment of worker processes."""
        return {BASE_VARIABLE: self.base, KEY_VARIABLE: self.key, **self.past_proxies()}

    def past_proxies(self) -> Mapping[str, str]:
        """Variables by which clients that heed HTTP_PROXY come straight here, and to all servers on this host.

        None where the environment names no such proxy.
        """
        return past_proxies(urlsplit(self.base).hostname or "")

    def key_for(self, *, user: str = "", program: str = "", run: str = "", mark: str = "") -> str:
        """The key with a word on whose behalf it is borne: for limits, and to tell what was spent."""
        told = {"user": user, "program": program, "run": run, "mark": mark}
        return f"{self.key}/{urlencode({name: value for name, value in told.items() if value})}".rstrip("/")

    def __repr__(self) -> str:
        return f"Reach({self.base!r})"  # without the key: it may end up in a log


def past_proxies(*hosts: str) -> Mapping[str, str]:
    """NO_PROXY, in both spellings, with this host and `hosts` added; nothing where there is no proxy to pass by.

    Clients ask a proxy for 127.0.0.1 as well unless they are told otherwise, and it would look at itself.
    """
    if not any(os.environ.get(name) for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY")):
        return {}
    named = (os.environ.get("no_proxy") or os.environ.get("NO_PROXY") or "").replace(" ", "")
    if named == "*":
        return {}
    value = ",".join(dict.fromkeys([*filter(None, named.split(",")), "localhost", "127.0.0.1", "::1", *hosts]))
    return {"NO_PROXY": value, "no_proxy": value}


def reach_here() -> Reach:
    """What this worker process was told. Raises AppError elsewhere."""
    base, key = os.environ.get(BASE_VARIABLE), os.environ.get(KEY_VARIABLE)
    if not base or not key:
        raise AppError(
            "no node's models can be reached from here: programs on a node that serves HTTP ask them; elsewhere "
            "connect first (meshnode.connect), or take what `meshnode models env` prints"
        )
    return Reach(base, key)
