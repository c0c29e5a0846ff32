"""The route by which warnings reach the user of a run.

    warn(text) -> the RunWarnings of the current run -> its stored summary, its result and its status
                                                     -> the enclosing run, a listener (CLI, HTTP), or else the log

The current run is a context variable, so it also applies to the tasks and `to_thread` calls that the run starts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, TypeAlias

from channels.text import readable
from meshnode.core.text.redaction import hide_in_text

Show: TypeAlias = Callable[[str], object]

WARNINGS = "warnings"  # the summary key that lists all of a run's warnings
OUTCOME_WARNINGS = "outcome_warnings"  # the summary key that lists those that a resumed run drops
HEADER = "Meshnode-Warnings"  # a JSON list: a client's warnings about the input of the run that it requests
MAX_WARNINGS = 40
MAX_CHARS = 2000
EXAMPLE = "; for example, "  # of the warnings that differ only after this, a run keeps the first
OMITTED = "the run has too many warnings, so some are omitted"


class RunWarnings:
    """The distinct warnings of one run, in order. Any thread may add to them.

    show: receives each new warning, unless an open `parent` does. on_change: called after each new warning.
    """

    inherited: tuple[str, ...] = ()  # the warnings with which its children start

    def __init__(self, show: Show | None = None, parent: RunWarnings | None = None) -> None:
        self._show = show
        self._parent = parent
        self._is_outcome = dict.fromkeys(() if parent is None else parent.inherited, False)
        self.is_open = True
        self.on_change: Callable[[], None] | None = None

    def __iter__(self) -> Iterator[str]:
        return iter(self._is_outcome.copy())

    def add(self, text: str, *, is_outcome: bool = False, is_shown: bool = False) -> None:
        """Add a warning, unless it is empty or known. is_outcome: see `warn_of_outcome`. is_shown: only store it."""
        if not text or text in self._is_outcome:
            return
        text = sanitized(text)
        subject, marker, _ = text.partition(EXAMPLE)
        if marker and any(one.startswith(subject + marker) for one in self):
            return
        if not is_outcome and len(self._is_outcome) >= MAX_WARNINGS and text not in self._is_outcome:
            text = OMITTED
        if text in self._is_outcome:
            return
        self._is_outcome[text] = is_outcome
        if self.on_change is not None:
            self.on_change()
        if self._parent is not None and self._parent.is_open:
            self._parent.add(text, is_outcome=is_outcome, is_shown=is_shown)
        elif self._show is not None and not is_shown:
            self._show(text)

    def restore(self, summary: Mapping[str, Any] | None, *, is_shown: bool = False) -> None:
        """Add the warnings that an earlier execution stored, except those about its outcome."""
        summary = summary or {}
        for text in summary.get(WARNINGS, ()):
            if text not in summary.get(OUTCOME_WARNINGS, ()):
                self.add(text, is_shown=is_shown)

    def to_summary(self) -> dict[str, list[str]]:
        """Return the entries of the run's stored summary; none if it has no warning."""
        known = self._is_outcome.copy()
        entries = {WARNINGS: list(known), OUTCOME_WARNINGS: [text for text in known if known[text]]}
        return {key: texts for key, texts in entries.items() if texts}

    @contextmanager
    def as_current(self) -> Iterator[RunWarnings]:
        """Receive the warnings of a block."""
        before = active_warnings.get()
        active_warnings.set(self)
        try:
            yield self
        finally:
            active_warnings.set(before)  # not a token, because a notebook may end the block in another context

    @contextmanager
    def until_closed(self) -> Iterator[RunWarnings]:
        """Like `as_current`, and then close. A node's task that the block has started no longer belongs to the run."""
        try:
            with self.as_current():
                yield self
        finally:
            self.is_open = False


class _Listener(RunWarnings):
    def add(self, text: str, *, is_outcome: bool = False, is_shown: bool = False) -> None:
        if not is_outcome:
            super().add(text, is_shown=is_shown)


active_warnings: ContextVar[RunWarnings | None] = ContextVar("run warnings", default=None)


def current_warnings() -> RunWarnings:
    """Return the warnings of the current run. Outside a run, they are only logged."""
    found = active_warnings.get()
    return found if found is not None and found.is_open else RunWarnings(log_once)


def warn(*texts: str) -> None:
    """Warn the user of the current run immediately. Empty and repeated texts are ignored."""
    for text in texts:
        current_warnings().add(text)


def warn_of_outcome(*texts: str) -> None:
    """Like `warn`, for what a resume or a retry may change, such as a count of rows. A resumed run drops these."""
    for text in texts:
        current_warnings().add(text, is_outcome=True)


@contextmanager
def collect_warnings(log: Show) -> Iterator[RunWarnings]:
    """Collect the warnings of a new run. log: receives them if there is neither an enclosing run nor a listener."""
    with RunWarnings(log, active_warnings.get()).until_closed() as warnings:
        yield warnings


@contextmanager
def listen_for_warnings(show: Show | None, about_input: Iterable[str] = ()) -> Iterator[None]:
    """Receive the warnings of the runs in a block as they arise. Those about an outcome come only with its result.

    about_input: warnings that the user has already seen, and that each of these runs stores.
    """
    listener = _Listener(show)
    for text in about_input:
        listener.add(text, is_shown=True)
    listener.inherited = tuple(listener)
    with listener.until_closed():
        yield


def sanitized(text: str) -> str:
    """Return a warning as it is stored: encodable, without secrets, and bounded."""
    return hide_in_text(readable(text))[:MAX_CHARS]


@lru_cache(maxsize=256)
def log_once(text: str) -> None:
    """Log a warning once per process, for work that may be repeated many times, such as a single call."""
    from meshnode.core.logs import get_logger  # most workers and commands never need it

    get_logger("meshnode.evaluation").warning(text)
