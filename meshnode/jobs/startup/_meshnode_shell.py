"""Gives the Python of `meshnode exec` its user's own variables back.

They were replaced for programs that have no hooks. With the hooks, requests reach the gateway anyway, and a replacement
would hide a URL or a key that the script loads from its own settings. So the placeholders for a mesh's models appear
only as a last resort: to an SDK that finds no value, and in place of a KeyError.
"""

from __future__ import annotations

import io
import json
import os
import sys
from collections.abc import Mapping
from typing import Any

#: As JSON, by name: the gateway's value, and the user's or null. It is set only under `meshnode exec`.
REPLACED_VARIABLE = "_MESHNODE_JOB_REPLACED"
BUNDLES_VARIABLE = "_MESHNODE_JOB_BUNDLES"  # the same for the CA bundles of `--proxy`
AUTHORITY_VARIABLE = "_MESHNODE_JOB_AUTHORITY"  # the file with the proxy's own certificate
PLACEHOLDERS_VARIABLE = "_MESHNODE_JOB_PLACEHOLDERS"  # as JSON, by name
_SDKS = ("openai", "anthropic", "google", "litellm", "dspy", "langchain", "pydantic_ai", "llama_index", "inspect_ai")
_ACCESSORS = ("os", "collections.abc", "_collections_abc")  # the modules of `getenv`, `get` and `in`


def _replaced(listing: str) -> Any:
    return json.loads(os.environ.get(listing, "{}")).items()


def restore(listing: str) -> dict[str, str]:
    """Restore the variables that still have meshnode's values, and return those. listing: the one that lists them."""
    removed = {}
    for name, (ours, own) in _replaced(listing):
        if os.environ.get(name) == ours:
            removed[name] = os.environ.pop(name)
            os.environ.update({} if own is None else {name: own})
    return removed


def install() -> None:
    """Restore the user's base URLs, provide the placeholders, and make stdout line-buffered."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # the SIGTERM at the budget would discard its buffer
        sys.stdout.reconfigure(line_buffering=True)
    restore(REPLACED_VARIABLE)
    if placeholders := json.loads(os.environ.get(PLACEHOLDERS_VARIABLE, "{}")):
        _fall_back_on(placeholders)


def _fall_back_on(placeholders: Mapping[str, str]) -> None:
    original = type(os.environ).__getitem__

    def get(variables: Any, name: Any) -> Any:
        try:
            return original(variables, name)
        except KeyError:
            if name in placeholders and _is_last_resort(sys._getframe(1)):
                return placeholders[name]
            raise

    type(os.environ).__getitem__ = get  # type: ignore[method-assign] # the class is os's own


def _is_last_resort(frame: Any) -> bool:
    if frame.f_globals.get("__name__") not in _ACCESSORS:
        return True
    while frame.f_back is not None and frame.f_globals.get("__name__") in _ACCESSORS:
        if frame.f_code.co_name in ("pop", "setdefault"):
            return False
        frame = frame.f_back
    return str(frame.f_globals.get("__name__")).startswith(_SDKS)


def for_child(environment: Mapping[str, Any]) -> dict[str, str]:
    """Return the gateway's values again, for the variables that the script has not changed."""
    replaced = [*_replaced(REPLACED_VARIABLE), *_replaced(BUNDLES_VARIABLE)]
    return {name: ours for name, (ours, own) in replaced if environment.get(name) == own}
