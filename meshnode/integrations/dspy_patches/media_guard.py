"""Keeps a caller's text from making a node read a file or fetch a URL.

DSPy finds media by markers in a prompt's text, so any string can claim to be the file at some path. The check is made
where DSPy parses the prompt, because a marker may be split over inputs, or repeated by a model. LiteLLM downloads
linked media for the vendors that take no links.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NoReturn

from meshnode.errors import InvalidInput
from meshnode.integrations.dspy_patches import hooks, table

_DOWNLOAD_LIMIT_MB = 0  # allows no download

_own_paths: set[str] = set()  # those that the `format` method of a `dspy.Type` has named


def _without_downloads(original: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    hooks.require(table.DOWNLOAD_GUARD)
    return original(*args, **options)


def _no_download(*_args: Any, **_options: Any) -> NoReturn:
    from litellm.exceptions import ImageFetchError  # LiteLLM would take any other error for a failed connection

    allow = f"set {table.DOWNLOAD_LIMIT} on the node if you trust all callers"
    raise ImageFetchError(f"this model takes no links, and a node fetches none; give a data URL, or {allow}")


def _written(original: Callable[[Any], Any], part: Any) -> Any:
    fields = original(part)
    _own_paths.update(_paths_in(fields))
    return fields


def _parsed(original: Callable[[Any], Any], fields: Any) -> Any:
    """Refuse the paths that no code of this process has put into a prompt."""
    if not _own_paths.issuperset(_paths_in(fields)):
        raise InvalidInput("a value refers to a file, which a node never reads; give its content as a data URL")
    return original(fields)


def _paths_in(part: Any) -> list[str]:
    if isinstance(part, list):
        return [path for item in part for path in _paths_in(item)]
    if not isinstance(part, Mapping):
        return []
    own = [] if part.get("path") is None else [str(part["path"])]
    return own + _paths_in(part.get("content"))
