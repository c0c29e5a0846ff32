"""User sessions with a TTL, as a deterministic state machine.

A session lasts until it is stopped or expires. Expiry uses log time (composite.py), so all nodes end a session at the
same entry regardless of their clocks. That entry also removes the session's variables. Unregistering one of them
from outside the session stops it too, so that its writes are rejected before another session can take the name.

A session may await a name (AWAITS). The entry that ends the name's owner registers it for the oldest such session, so a
handover takes one commit, however many wait.

These are unrelated to the client sessions in raft/client_sessions.py, which deduplicate retried commands.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal, TypeAlias

import msgspec

from consensus.machines.values import (
    MAX_NAME_LENGTH,
    Refusal,
    RefusedByRule,
    check_text,
    checked_metadata,
    refuse,
)

MAX_SESSIONS = 10_000
MIN_TTL_MS = 100
MAX_TTL_MS = 7 * 24 * 3600 * 1000
#: Metadata keys: the name that a session waits for, and the writer and initial value of that variable.
AWAITS = "meshnode.awaits"
WRITER = "meshnode.writer"


class Start(msgspec.Struct, array_like=True, frozen=True, tag="start"):
    """Start a session with a new, unguessable id chosen by its owner. Repeating the command renews the session.

    `ttl_ms` is measured in log time, and `owner` is a node id.
    """

    id: str
    owner: str
    ttl_ms: int
    metadata: dict[str, str] = {}


class Renew(msgspec.Struct, array_like=True, frozen=True, tag="renew"):
    """Reset a session's expiry to a full TTL from now."""

    id: str


class Stop(msgspec.Struct, array_like=True, frozen=True, tag="stop"):
    """End a session. Succeeds even if the session does not exist."""

    id: str


Command: TypeAlias = Start | Renew | Stop


class Granted(msgspec.Struct, array_like=True, frozen=True, tag="granted"):
    """The session lives until this log time, in milliseconds."""

    expires_ms: int


class Stopped(msgspec.Struct, array_like=True, frozen=True, tag="stopped"):
    """The result of a Stop; `existed` is whether there was such a session."""

    existed: bool


Result: TypeAlias = Granted | Stopped | Refusal


class SessionChange(msgspec.Struct, array_like=True, frozen=True):
    """Reports that a session started or ended. Renewals are not reported."""

    id: str
    what: Literal["started", "stopped", "expired"]
    owner: str
    index: int


class Session(msgspec.Struct, array_like=True, frozen=True):
    """An active session. `started` is the index of the entry that created it."""

    id: str
    owner: str
    ttl_ms: int
    started: int
    expires_ms: int
    metadata: dict[str, str] = {}


class Sessions:
    """The sessions by id. Invariant: next_expiry_ms is no later than any session's expiry."""

    def __init__(self) -> None:
        self._by_id: dict[str, Session] = {}
        self._waiters: dict[str, dict[str, None]] = {}  # session ids by awaited name, oldest first
        self._next_expiry_ms = 0

    def __len__(self) -> int:
        return len(self._by_id)

    def __iter__(self) -> Iterator[Session]:
        return iter(sorted(self._by_id.values(), key=lambda session: session.id))

    def get(self, session_id: str) -> Session | None:
        """Return an active session, or None."""
        return self._by_id.get(session_id)

    def first_waiter(self, name: str) -> Session | None:
        """Return the oldest session that awaits a name, or None."""
        waiters = self._waiters.get(name)
        return self._by_id[next(iter(waiters))] if waiters else None

    def check(self, command: Command) -> Refusal | None:
        """Return the rejection that the command would get in the current state, or None."""
        try:
            self._check(command)
        except RefusedByRule as error:
            return error.refusal
        return None

    def apply(self, index: int, log_ms: int, command: Command) -> tuple[Result, SessionChange | None]:
        """Apply the command at log position `index` and return its result and change."""
        try:
            self._check(command)
        except RefusedByRule as error:
            return error.refusal, None
        known = self._by_id.get(command.id)
        if type(command) is Stop:
            if known is None:
                return Stopped(False), None
            return Stopped(True), self._end(index, known, "stopped")
        if known is not None:
            renewed = msgspec.structs.replace(known, expires_ms=log_ms + known.ttl_ms)
            self._by_id[known.id] = renewed
            return Granted(renewed.expires_ms), None
        assert type(command) is Start, "checked above"
        expires_ms = log_ms + command.ttl_ms
        metadata = checked_metadata(command.id, command.metadata)
        self._add(Session(command.id, command.owner, command.ttl_ms, index, expires_ms, metadata))
        self._next_expiry_ms = min(self._next_expiry_ms, expires_ms)
        return Granted(expires_ms), SessionChange(command.id, "started", command.owner, index)

    def expire(self, index: int, log_ms: int) -> list[SessionChange]:
        """End all expired sessions, in order of expiry."""
        if log_ms < self._next_expiry_ms:
            return []
        due = [session for session in self._by_id.values() if session.expires_ms <= log_ms]
        due.sort(key=lambda session: (session.expires_ms, session.id))
        changes = [self._end(index, session, "expired") for session in due]
        self._next_expiry_ms = min(
            (session.expires_ms for session in self._by_id.values()), default=MAX_TTL_MS + log_ms
        )
        return changes

    def restore(self, sessions: list[Session]) -> None:
        """Replace all sessions."""
        self._by_id = {}
        self._waiters = {}
        for session in sorted(sessions, key=lambda one: one.started):
            self._add(session)
        self._next_expiry_ms = 0

    def _add(self, session: Session) -> None:
        self._by_id[session.id] = session
        if AWAITS in session.metadata:
            self._waiters.setdefault(session.metadata[AWAITS], {})[session.id] = None

    def _check(self, command: Command) -> None:
        known = self._by_id.get(command.id)
        shown = command.id[:MAX_NAME_LENGTH]
        if type(command) is Renew and known is None:
            raise refuse(shown, "session", "no such session; it was stopped or has expired")
        if type(command) is not Start:
            return
        if not 0 < len(command.id) <= MAX_NAME_LENGTH or not 0 < len(command.owner) <= MAX_NAME_LENGTH:
            raise refuse(shown, "name", f"a session's id and owner must have 1 to {MAX_NAME_LENGTH} characters")
        check_text(shown, command.id + command.owner)
        if not MIN_TTL_MS <= command.ttl_ms <= MAX_TTL_MS:
            raise refuse(
                shown, "limit", f"the time to live must be {MIN_TTL_MS} to {MAX_TTL_MS} ms, not {command.ttl_ms}"
            )
        metadata = checked_metadata(shown, command.metadata)
        if known is None and len(self._by_id) >= MAX_SESSIONS:
            raise refuse(shown, "limit", f"there are {MAX_SESSIONS} sessions already")
        if known is not None and (known.owner, known.ttl_ms, known.metadata) != (
            command.owner,
            command.ttl_ms,
            metadata,
        ):
            raise refuse(shown, "conflict", f"this session of {known.owner} already exists with different settings")

    def _end(self, index: int, session: Session, what: Literal["stopped", "expired"]) -> SessionChange:
        del self._by_id[session.id]
        name = session.metadata.get(AWAITS)
        if name is not None:
            del self._waiters[name][session.id]
            if not self._waiters[name]:
                del self._waiters[name]
        return SessionChange(session.id, what, session.owner, index)
