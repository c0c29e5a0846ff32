"""Forwards what user code prints and logs to the node's output, without ever failing a run.

Records use the node's log format and carry its name and the run's trace. The logging library is imported lazily,
because most workers log nothing.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from types import MappingProxyType

from meshnode.core.host.safe_stdout import SafeTextStream
from meshnode.core.host.worker_log_config import inherited_log_setup

_STDERR = 2
_TIMEOUT_S = 2.0  # for a full pipe

#: Fields of the current run that are added to each log record.
log_context: ContextVar[Mapping[str, str]] = ContextVar("log_context", default=MappingProxyType({}))


class WorkerOutput:
    """A worker's output configuration. Call `set_up` before loading the app and `restore` after."""

    def __init__(self) -> None:
        self._log = inherited_log_setup()

    def set_up(self) -> None:
        """Redirect output and apply the node's log settings."""
        sys.stdout = SafeTextStream(_STDERR, timeout_s=_TIMEOUT_S)
        sys.stderr = SafeTextStream(_STDERR, timeout_s=_TIMEOUT_S)
        if self._log is not None:
            logging.basicConfig(level=self._log.level.upper(), handlers=[_LazyHandler(self._configure)])

    def restore(self) -> None:
        """Reapply the log settings if the app changed them; see `meshnode.core.logs.restore_logs`."""
        handlers = logging.getLogger().handlers
        if self._log is not None and ("structlog" in sys.modules or [type(one) for one in handlers] != [_LazyHandler]):
            self._configure()

    def _configure(self) -> None:
        from meshnode.core import logs

        assert self._log is not None
        node = {"node": self._log.node}
        logs.configure_logs(self._log.level, form=self._log.form, keep=True)
        logs.register_node_context(lambda _: {**node, **log_context.get()})


class _LazyHandler(logging.Handler):
    """A handler that configures logging on the first record."""

    def __init__(self, configure: Callable[[], None]) -> None:
        super().__init__()
        self._configure = configure

    def emit(self, record: logging.LogRecord) -> None:
        """Configure logging, then forward the record."""
        root = logging.getLogger()
        if self in root.handlers:  # otherwise another thread already did this
            root.removeHandler(self)
            self._configure()
        root.handle(record)
