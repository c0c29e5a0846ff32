"""What user code prints and logs in a worker process: it reaches the node's own output, and costs no run.

What is logged looks as the node's own log does, with the node's name, and the trace of the run it was logged in. The
library for that is loaded when it is first needed: most workers log nothing.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from types import MappingProxyType

from meshnode.core.host.safe_stdout import Printed
from meshnode.core.host.worker_log_config import told_by_node

_STDERR = 2

#: What each record says of the run it was logged in.
said_in_logs: ContextVar[Mapping[str, str]] = ContextVar("said_in_logs", default=MappingProxyType({}))


class Output:
    """What this worker process writes. `set_up` comes before the app is loaded, `restore` after it."""

    def __init__(self) -> None:
        self._log = told_by_node()

    def set_up(self) -> None:
        """Print and log as told."""
        sys.stdout = Printed(_STDERR)
        sys.stderr = Printed(_STDERR)
        if self._log is not None:
            logging.basicConfig(level=self._log.level.upper(), handlers=[_First(self._configure)])

    def restore(self) -> None:
        """The app has set up logging of its own, perhaps: see `meshnode.core.logs.restore_logs`."""
        handlers = logging.getLogger().handlers
        if self._log is not None and ("structlog" in sys.modules or [type(one) for one in handlers] != [_First]):
            self._configure()

    def _configure(self) -> None:
        from meshnode.core import logs

        assert self._log is not None
        node = {"node": self._log.node}
        logs.configure_logs(self._log.level, form="text" if self._log.form == "text" else "json", keep=True)
        logs.the_node_here(lambda _: {**node, **said_in_logs.get()})


class _First(logging.Handler):
    """Takes the first record, and with it sets up what takes all others."""

    def __init__(self, configure: Callable[[], None]) -> None:
        super().__init__()
        self._configure = configure

    def emit(self, record: logging.LogRecord) -> None:
        """Hand it on."""
        root = logging.getLogger()
        if self in root.handlers:  # else another thread has come first
            root.removeHandler(self)
            self._configure()
        root.handle(record)
