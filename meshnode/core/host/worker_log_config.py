"""How a node logs, told to its worker processes in their environment, so that their lines look as its own do."""

from __future__ import annotations

import json
import os
from typing import NamedTuple

_VARIABLE = "_MESHNODE_LOG"


class LogSetup(NamedTuple):
    """level: the lowest that is shown. form: "json" or "text". node: whose log it is."""

    level: str
    form: str
    node: str


def tell_workers(setup: LogSetup) -> None:
    """Processes that this one starts from now on find it."""
    os.environ[_VARIABLE] = json.dumps(setup)


def told_by_node() -> LogSetup | None:
    """What this worker process was told, if its node has set up a log; what it starts itself is not told."""
    told = os.environ.pop(_VARIABLE, None)
    return None if told is None else LogSetup(*json.loads(told))
