"""Copies shared variables between state backends and reports the result for each."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Literal, NamedTuple, TypeAlias

from meshnode.cli.http_client import get, post
from meshnode.errors import ConfigError, InvalidInput

Described: TypeAlias = Mapping[str, Any]  # an entry from `Variables.describe`
REACH_S = 5.0


class Copied(NamedTuple):
    """The result for one variable. `why` gives its previous value, or the reason it was not copied."""

    name: str
    value: Any
    result: Literal["copied", "same", "left", "refused"]
    why: str = ""


class Home(NamedTuple):
    """A source or target. `write` registers a variable and sets its value if it differs."""

    read: Callable[[], list[dict[str, Any]]]
    write: Callable[[Described, bool], None]


def copy(source: AbstractContextManager[Home], target: AbstractContextManager[Home]) -> list[Copied]:
    """Copy all variables except session variables. Raises MeshError if a backend is unreachable."""
    with source as here, target as there:
        before = {one["name"]: one["value"] for one in there.read()}
        return [_copied(one, before, there) for one in here.read()]


def _copied(one: Described, before: Mapping[str, Any], there: Home) -> Copied:
    name, value = one["name"], one["value"]
    if one.get("session"):
        return Copied(name, value, "left", "it belongs to a session, and ends with it")
    was = before.get(name, one["initial"])
    try:
        there.write(one, was != value)
    except InvalidInput as error:
        return Copied(name, value, "refused", str(error))
    if name not in before:
        return Copied(name, value, "copied")
    return Copied(name, value, "same") if was == value else Copied(name, value, "copied", f"it was {json.dumps(was)}")


@contextmanager
def at_node(node: str | None) -> Iterator[Home]:
    """Open the backend of a running node."""
    from urllib.parse import quote

    from meshnode.core.host.node_registry import find_any

    found = find_any(node)

    def read() -> list[dict[str, Any]]:
        known: list[dict[str, Any]] = get(found, "/variables")
        if not known:
            return known
        # One linearizable read brings the node's whole copy up to date.
        get(found, f"/variables/{quote(known[0]['name'], safe='')}?consistency=linearizable")
        return get(found, "/variables")  # type: ignore[no-any-return]

    def write(one: Described, is_changed: bool) -> None:
        path = f"/variables/{quote(one['name'], safe='')}"
        rules = {name: one[name] for name in ("ge", "le", "choices", "description")}
        declared = {"op": "register", "kind": one["type"], "value": _text(one["initial"]), **rules}
        post(found, path, declared, timeout_s=20.0)
        if is_changed:
            post(found, path, {"op": "set", "value": _text(one["value"]), "metadata": _NOTE}, timeout_s=20.0)

    yield Home(read, write)


@contextmanager
def at_url(place: str, flag: str) -> Iterator[Home]:
    """Open a backend from its URL, or from a file containing the URL."""
    from meshnode import variables_at
    from meshnode.core.logs import configure_logs
    from meshnode.core.text.text_files import path_of, read_text

    url = place if ":" in place else read_text(path_of(place), called=flag, error=ConfigError).strip()
    if url.startswith("memory:"):
        raise ConfigError(f"{flag}: the backend {url} ends with this command; use redis://HOST:6379/0")
    configure_logs("error")  # a connection failure is reported once, at the end
    with variables_at(url, timeout_s=REACH_S) as variables:

        def write(one: Described, is_changed: bool) -> None:
            choices = dict.fromkeys(one["choices"], str) if one["type"] == "module" else one["choices"] or None
            rules = {name: one[name] for name in ("ge", "le", "description")}
            variables.register(one["name"], one["type"], one["initial"], choices=choices, **rules)
            if is_changed:
                variables.set(one["name"], one["value"], metadata=_NOTE)

        yield Home(variables.describe, write)


_NOTE = {"reason": "copied from another home"}


def _text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)
