"""Copies shared variables between state backends and reports the result for each."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, Literal, NamedTuple, TypeAlias
from urllib.parse import quote

from meshnode.cli.connection.http_client import get, post
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.text.text_files import path_of, read_text
from meshnode.errors import ConfigError, InvalidInput

VariableDescription: TypeAlias = Mapping[str, Any]  # an entry from `Variables.describe`
CONNECT_TIMEOUT_S = 5.0


class CopyResult(NamedTuple):
    """The result for one variable. `why` gives its previous value, or the reason it was not copied."""

    name: str
    value: Any
    result: Literal["copied", "same", "left", "refused"]
    why: str = ""


class CopyBackend(NamedTuple):
    """A source or target. `write` registers a variable and sets its value if it differs."""

    read: Callable[[], list[dict[str, Any]]]
    write: Callable[[VariableDescription, bool], None]


def copy(source: AbstractContextManager[CopyBackend], target: AbstractContextManager[CopyBackend]) -> list[CopyResult]:
    """Copy all variables except session variables. Raises MeshError if a backend is unreachable."""
    with source as origin, target as destination:
        before = {one["name"]: one["value"] for one in destination.read()}
        return [_copied(one, before, destination) for one in origin.read()]


def _copied(one: VariableDescription, before: Mapping[str, Any], destination: CopyBackend) -> CopyResult:
    name, value = one["name"], one["value"]
    if one.get("session"):
        return CopyResult(name, value, "left", "it belongs to a session, and ends with it")
    previous = before.get(name, one["initial"])
    try:
        destination.write(one, previous != value)
    except InvalidInput as error:
        return CopyResult(name, value, "refused", str(error))
    if name not in before:
        return CopyResult(name, value, "copied")
    return (
        CopyResult(name, value, "same")
        if previous == value
        else CopyResult(name, value, "copied", f"it was {json.dumps(previous)}")
    )


@contextmanager
def at_node(node: MeshConnection) -> Iterator[CopyBackend]:
    """Open the backend of a running node."""
    found = node.any_node()

    def read() -> list[dict[str, Any]]:
        with suppress(InvalidInput):  # a linearizable read of any name brings the node's whole copy up to date
            get(found, "/variables/_?consistency=linearizable")
        return get(found, "/variables")  # type: ignore[no-any-return]

    def write(one: VariableDescription, is_changed: bool) -> None:
        path = f"/variables/{quote(one['name'], safe='')}"
        rules = {name: one[name] for name in ("ge", "le", "choices", "description")}
        declared = {"op": "register", "kind": one["type"], "value": _text(one["initial"]), **rules}
        post(found, path, declared, timeout_s=20.0)
        if is_changed:
            post(found, path, {"op": "set", "value": _text(one["value"]), "metadata": _NOTE}, timeout_s=20.0)

    yield CopyBackend(read, write)


@contextmanager
def at_url(location: str, flag: str) -> Iterator[CopyBackend]:
    """Open a backend from its URL, or from a file containing the URL."""
    from meshnode import variables_at
    from meshnode.core.logs import configure_logs

    url = location if ":" in location else read_text(path_of(location), called=flag, error=ConfigError).strip()
    if url.startswith("memory:"):
        raise ConfigError(f"{flag}: the backend {url} is lost when this command exits; use redis://HOST:6379/0")
    configure_logs("error", form="plain")  # a connection failure is reported once, at the end
    with variables_at(url, timeout_s=CONNECT_TIMEOUT_S) as variables:

        def write(one: VariableDescription, is_changed: bool) -> None:
            choices = dict.fromkeys(one["choices"], str) if one["type"] == "module" else one["choices"] or None
            rules = {name: one[name] for name in ("ge", "le", "description")}
            variables.register(one["name"], one["type"], one["initial"], choices=choices, **rules)
            if is_changed:
                variables.set(one["name"], one["value"], metadata=_NOTE)

        yield CopyBackend(variables.describe, write)


_NOTE = {"reason": "copied from another home"}


def _text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)
