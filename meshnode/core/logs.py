"""Structured logs on stderr: one JSON object a line, or readable lines in a terminal. Secrets never reach either.

Set up once, by the process that starts a node. Records of the standard library (uvicorn, asyncio) take the same way.
Every record says where it was made, as far as there is such a thing: the node, Raft's term there, and within an
operation its trace and span ids (`meshnode tap --filter TRACE` finds the rest of it) and the channel it came over. One
that tells of an error also says its category and what helps, by `meshnode.recovery`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextvars import ContextVar
from typing import Any, Literal, NamedTuple, TextIO

import structlog

from meshnode.core.host.worker_log_config import LogSetup, tell_workers
from meshnode.core.text.redaction import current_redaction
from meshnode.core.text.terminal_escaping import visible
from meshnode.core.tracebacks import one_line
from meshnode.core.tracing import current
from meshnode.recovery import category_of

LogFormat = Literal["auto", "json", "text"]
_LEVELS = (logging.DEBUG, logging.INFO, logging.WARNING, logging.ERROR, logging.CRITICAL)
Where = Callable[[str | None], Mapping[str, Any]]

_where: ContextVar[Where | None] = ContextVar("where", default=None)
_in_this_process: list[Where] = []


class _Setup(NamedTuple):
    level: str
    form: LogFormat
    stream: TextIO | None


_setup: _Setup | None = None


def configure_logs(level: str, *, form: LogFormat = "auto", stream: TextIO | None = None, keep: bool = False) -> None:
    """Log to `stream` (stderr) from `level` on. "auto": readable in a terminal, JSON elsewhere.

    keep: leave the handlers that others have set up for the standard library's records, but for those that would put
    them on this process's own output.
    """
    global _setup
    _setup = _Setup(level, form, stream)
    _set_up_structlog(_setup)
    root = logging.getLogger()
    if keep:
        _take_off_output(root)
    else:
        root.handlers.clear()
    root.handlers.insert(0, _ToStructlog())
    root.setLevel(level.upper())


def restore_logs() -> None:
    """Have the log as it was configured, whatever an app that was imported since has set up.

    What an app writes into files or sends elsewhere goes on; what it would put on this process's own output is logged.
    """
    if _setup is not None:
        configure_logs(_setup.level, form=_setup.form, stream=_setup.stream, keep=True)


def _take_off_output(root: logging.Logger) -> None:
    for logger in (root, *root.manager.loggerDict.values()):
        if isinstance(logger, logging.Logger) and any(map(_is_shown, logger.handlers)):
            logger.handlers[:] = [handler for handler in logger.handlers if not _is_shown(handler)]
            logger.propagate = True


def _is_readable(form: LogFormat, out: TextIO) -> bool:
    return form == "text" or (form == "auto" and out.isatty())


def _is_shown(handler: logging.Handler) -> bool:
    if isinstance(handler, _ToStructlog):
        return True
    stream = getattr(handler, "stream", None) or getattr(getattr(handler, "console", None), "file", None)
    try:
        return stream is not None and stream.fileno() in (1, 2)
    except (OSError, ValueError, AttributeError):
        return type(stream).__module__ != "_io"  # a class that hands on to one of them, as DSPy has it


def _set_up_structlog(setup: _Setup) -> None:
    level, form, stream = setup
    out: TextIO = stream or sys.stderr or open(os.devnull, "w")  # noqa: SIM115 - for as long as the process
    for_people = _is_readable(form, out)
    render: list[Any] = (
        [
            _as_text,
            structlog.dev.ConsoleRenderer(colors=out.isatty(), exception_formatter=structlog.dev.plain_traceback),
        ]
        if for_people
        else [structlog.processors.format_exc_info, structlog.processors.JSONRenderer(default=str)]
    )
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            say_where,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="%H:%M:%S" if for_people else "iso", utc=not for_people),
            Redacted(),
            *render,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.getLevelNamesMapping()[level.upper()]),
        logger_factory=structlog.WriteLoggerFactory(out),
        cache_logger_on_first_use=False,
    )


def _as_text(logger: Any, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """What a record says on its one line, and a traceback on its own: nothing in it forges others."""
    del logger, method
    for name, value in event.items():
        if name == "exception":
            event[name] = "\n".join(map(visible, str(value).split("\n")))
        elif name != "exc_info" and not isinstance(value, bool | int | float | None):
            event[name] = visible(value)
    return event


def log_as_a_library() -> None:
    """Hand our events to the standard library's `logging`, unless structlog was set up already.

    A program that only imports meshnode decides itself what it shows: warnings, if it does nothing. What it logs by
    structlog itself, without having set that up, looks as before.
    """
    if structlog.is_configured():
        return
    theirs = structlog.get_config()
    ours: list[structlog.typing.Processor] = [
        structlog.stdlib.filter_by_level,
        structlog.contextvars.merge_contextvars,
        say_where,
        Redacted(),
        structlog.processors.KeyValueRenderer(key_order=["event"]),
    ]
    to_logging = structlog.stdlib.LoggerFactory()

    def make(*names: Any) -> Any:
        return (to_logging if _is_ours(*names) else theirs["logger_factory"])(*names)

    def bind(logger: Any, processors: Any, context: Any) -> Any:
        if _is_ours(getattr(logger, "name", "")):
            return structlog.stdlib.BoundLogger(logger, processors, context)
        # Others than ours are there if the program has set up its own since.
        return theirs["wrapper_class"](logger, theirs["processors"] if processors == ours else processors, context)

    structlog.configure(
        processors=list(ours),
        wrapper_class=bind,  # type: ignore[arg-type] # what makes one does as well as its class
        logger_factory=make,
        cache_logger_on_first_use=False,
    )


def _is_ours(name: object = "", *_: object) -> bool:
    return str(name).partition(".")[0] == "meshnode"


@contextlib.contextmanager
def logging_of(where: Where) -> Iterator[None]:
    """What is logged in this block, and by all tasks and callbacks that begin in it, carries what `where` tells.

    where(operation): is asked at each record; the operation is the name of the span that is open, if one is.
    """
    token = _where.set(where)
    try:
        yield
    finally:
        _where.reset(token)


def the_node_here(where: Where) -> Callable[[], None]:
    """Until what is returned is called: while only one node runs in this process, all else that is logged is its."""
    _in_this_process.append(where)
    if _setup is not None:
        form = "text" if _is_readable(_setup.form, _setup.stream or sys.stderr) else "json"
        tell_workers(LogSetup(_setup.level, form, str(where(None).get("node", ""))))
    return lambda: _in_this_process.remove(where)


def say_where(logger: Any, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """A structlog processor: the node's words, and the trace; what the record says itself stays."""
    del logger, method
    where, span = _where.get(), current()
    if where is None and len(_in_this_process) == 1:
        where = _in_this_process[0]
    if where is not None:
        for name, value in where(span.name if span is not None else None).items():
            event.setdefault(name, value)
    if span is not None:
        event.setdefault("trace", span.trace)
        event.setdefault("span", span.id)
    _say_what_helps(event)
    return event


def _say_what_helps(event: MutableMapping[str, Any]) -> None:
    """Of the error that a record tells of: its category, and what a second try needs."""
    told = event.get("exc_info")
    error = told if isinstance(told, BaseException) else sys.exception()
    if isinstance(error, Exception) and (error is told or event.get("error") in (str(error), repr(error))):
        category = category_of(error)
        event.setdefault("category", category.value)
        event.setdefault("helps", category.helps.value)


class Redacted:
    """A structlog processor that hides secrets in all that a record says."""

    def __call__(self, logger: Any, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        """Redact one event."""
        del logger, method
        redaction = current_redaction()
        for name, value in event.items():
            if name != "exc_info":
                event[name] = redaction.value(name, value)
        # Formatted here, so that a secret in an exception's text or a traceback is seen, too.
        if event.get("exc_info"):
            structlog.processors.format_exc_info(None, "", event)
            event["exception"] = redaction.text(str(event.get("exception", "")))
        return event


class _ToStructlog(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        """Pass a record on, under its logger's name. Never raises: who logs goes on."""
        log = structlog.get_logger()
        level = max((known for known in _LEVELS if known <= record.levelno), default=logging.DEBUG)
        try:
            log.log(level, record.getMessage(), logger=record.name, exc_info=record.exc_info or None)
        except Exception as error:
            log.warning("a log record can't be told", logger=record.name, place=record.pathname, error=one_line(error))
