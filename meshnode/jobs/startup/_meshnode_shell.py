"""Gives the Python of `meshnode exec` its user's own base URLs back.

They were replaced for programs that have no hooks. With the hooks, requests reach the gateway anyway, and the
replacement would hide a URL that the script loads from its own settings.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from typing import Any

#: As JSON, by name: the gateway's value, and the user's or null. It is set only under `meshnode exec`.
REPLACED_VARIABLE = "_MESHNODE_JOB_REPLACED"


def _replaced() -> Any:
    return json.loads(os.environ.get(REPLACED_VARIABLE, "{}")).items()


def install() -> None:
    """Restore the variables that still have the gateway's values."""
    for name, (ours, own) in _replaced():
        if os.environ.get(name) == ours:
            del os.environ[name]
            os.environ.update({} if own is None else {name: own})


def for_child(environment: Mapping[str, Any]) -> dict[str, str]:
    """Return the gateway's values again, for the variables that the script has not changed."""
    return {name: ours for name, (ours, own) in _replaced() if environment.get(name) == own}
