"""Passes a node's log settings to its workers through the environment."""

from __future__ import annotations

import json
import os
from typing import Literal, NamedTuple

LogFormat = Literal["auto", "json", "text", "plain"]

_VARIABLE = "_MESHNODE_LOG"


class LogSetup(NamedTuple):
    """Log settings: the minimum level, the format (never "auto") and the node's name."""

    level: str
    form: LogFormat
    node: str


def export_log_setup(setup: LogSetup) -> None:
    """Export the settings to child processes started from now on."""
    os.environ[_VARIABLE] = json.dumps(setup)


def inherited_log_setup() -> LogSetup | None:
    """Return the node's log settings, if any, and remove them so that the worker's children do not inherit them."""
    encoded = os.environ.pop(_VARIABLE, None)
    return None if encoded is None else LogSetup(*json.loads(encoded))
