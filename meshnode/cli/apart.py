"""`meshnode start` in two processes: a child reads the command line, the settings and the node's key.

Meanwhile this process, which will be the node, loads what a node is made of. So it starts sooner on two cores, and does
without click, pydantic and cryptography for as long as it runs: 18 MB of an idle node.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, TypeAlias, cast

if TYPE_CHECKING:
    from meshnode.core.config.node import Config
    from meshnode.core.logs import LogFormat
    from meshnode.core.node_identity import Identity

Tell: TypeAlias = "Callable[[Config, LogFormat], None]"
Start: TypeAlias = "tuple[Config, LogFormat, Identity | None]"


class Child:
    """The process that reads. `result` waits for it."""

    def __init__(self, pid: int, pipe: int) -> None:
        self._pid = pid
        self._pipe = pipe

    def result(self) -> Start | int:
        """What to start; or how the process ended that had nothing to start, as `os.waitstatus_to_exitcode` has it."""
        with os.fdopen(self._pipe, "rb") as pipe:
            said = pipe.read()
        _, status = os.waitpid(self._pid, 0)
        try:
            found: dict[str, Any] = json.loads(said)
        except ValueError:
            return os.waitstatus_to_exitcode(status)
        from meshnode.core.config.resolved import Settled
        from meshnode.core.node_identity import Identity

        who = found["identity"]
        identity = Identity(bytes.fromhex(who[0]), bytes.fromhex(who[1]), who[2]) if who else None
        return cast("Config", Settled(found["config"])), found["log_format"], identity


def begin() -> Child | Tell:
    """Fork. Returns the child here, and in the child how to tell what it read. Call it before there are threads."""
    from meshnode.core.runtime.zombie_reaper import leave_first_process

    leave_first_process()  # while there is little to copy
    _load_what_both_need()
    reading, writing = os.pipe()
    pid = os.fork()
    if pid:
        os.close(writing)
        return Child(pid, reading)
    os.close(reading)
    return partial(_tell, writing)


def _load_what_both_need() -> None:
    """Once instead of twice, which spares a busy machine a tenth of a start."""
    from meshnode.cli.lean import load_codec, seldom_used

    with seldom_used():
        import asyncio  # noqa: F401
        import logging  # noqa: F401

        load_codec()
        import meshnode.core.node_identity  # noqa: F401


def _tell(pipe: int, config: Config, log_format: LogFormat) -> NoReturn:
    from meshnode.core.config.resolved import told
    from meshnode.core.node_identity import load_identity
    from meshnode.errors import ConfigError

    try:
        identity = load_identity(config.data_dir)
        who = identity.secret.hex(), identity.public_key.hex(), identity.node_id
    except ConfigError:
        who = None  # the node will meet it, and say so
    said = {"config": told(config), "log_format": log_format, "identity": who}
    with os.fdopen(pipe, "wb") as file:
        file.write(json.dumps(said).encode())
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    os._exit(0)  # at once: the node waits
