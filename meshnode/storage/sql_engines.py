"""Creates and configures SQLAlchemy engines for run stores.

SQLite uses WAL, so readers do not block. WAL needs shared memory (sqlite.org/wal.html), so network filesystems use a
rollback journal instead.

PostgreSQL connections are pinged before use, since a restart or idle timeout can close them. Prepared statements are
disabled, because they break behind a transaction-mode pooler.
"""

from __future__ import annotations

import sqlite3
import threading
import time
from collections import Counter
from functools import lru_cache
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy.engine import Connection
from sqlalchemy.exc import ArgumentError, DBAPIError, NoSuchModuleError
from sqlalchemy.pool import NullPool, StaticPool

from meshnode.core.host.private_files import create_database_file
from meshnode.core.text.redaction import register_secret, url_secrets
from meshnode.errors import ConfigError, StorageError
from meshnode.recovery import Reason
from meshnode.storage.filesystem_type import is_shared
from meshnode.storage.growth_limit import FULL, SqliteGrowthLimit

BUSY_S = 30  # how long to wait for another process's write to SQLite
BUSY_PAUSE_S = 0.01
STALLED_S = 5  # how long PostgreSQL lets a silent client hold its locks
GUARD = "this_store_needs_a_newer_meshnode"  # see `sql_chunks`; an earlier release reports this name
#: Appended to the URL of an SQLite file, it keeps the WAL's index in memory, so that a full disk allows reading.
#: Each transaction then locks out all other connections (sqlite.org/wal.html#noshm).
EXCLUSIVE = "?locking_mode=exclusive"
_PRAGMAS = (
    *("synchronous = FULL", "fullfsync = ON", "foreign_keys = ON", f"journal_size_limit = {8 << 20}"),
    "secure_delete = FAST",  # some builds overwrite a deleted run, which takes as much space in the WAL
)
_POSTGRES: dict[str, Any] = {
    "prepare_threshold": None,
    "connect_timeout": 10,  # seconds
    "tcp_user_timeout": 30_000,  # ms; a firewall may drop a connection silently
}

_users: Counter[sa.Engine] = Counter()
_lock = threading.Lock()


def acquire_engine(url: str) -> sa.Engine:
    """Acquire the engine for a URL; pair with `release_engine`. Raises the same errors as `make_engine`.

    Engines are cached, because they and their compiled statements are expensive and every evaluation reopens its store.
    In-memory databases and relative paths are not cached.
    """
    register_secret(*url_secrets(url))
    is_cacheable = not url.startswith("sqlite") or url.startswith("sqlite:////")
    with _lock:
        engine = _cached_engine(url) if is_cacheable else make_engine(url)
        _users[engine] += 1
        return engine


def release_engine(engine: sa.Engine) -> None:
    """Release an engine, closing its connections if this was the last user."""
    with _lock:
        _users[engine] -= 1
        if _users[engine] <= 0:
            del _users[engine]
            engine.dispose()


@lru_cache(maxsize=8)
def _cached_engine(url: str) -> sa.Engine:
    return make_engine(url)


def make_engine(url: str) -> sa.Engine:
    """Create an engine. Raises ConfigError for an unsupported URL or a missing driver."""
    options: dict[str, Any] = {}
    try:
        parsed = sa.make_url(url.removesuffix(EXCLUSIVE))
        if parsed.drivername in ("postgres", "postgresql"):
            parsed = parsed.set(drivername="postgresql+psycopg")
        if parsed.get_backend_name() not in ("sqlite", "postgresql"):
            raise ConfigError(f"runs can't be stored in {parsed.get_backend_name()!r}; use sqlite, postgresql or file")
        if parsed.get_backend_name() == "sqlite":
            options = {"connect_args": {"timeout": BUSY_S, "check_same_thread": False}}
            if not parsed.database or parsed.database == ":memory:":
                options["poolclass"] = StaticPool
            elif url.endswith(EXCLUSIVE):
                options["poolclass"] = NullPool  # only closing a connection releases its lock
        else:
            options = {"pool_pre_ping": True}
            if parsed.get_driver_name() == "psycopg":
                options["connect_args"] = {key: value for key, value in _POSTGRES.items() if key not in parsed.query}
        engine = sa.create_engine(parsed, **options)
    except (ArgumentError, NoSuchModuleError) as error:
        raise ConfigError(f"{url!r} is not a valid run store: {first_line(error)}") from None
    except ImportError as error:  # psycopg raises it, too, where it finds no libpq
        raise ConfigError(
            f"{url.partition('://')[0]} needs a driver that can't be loaded here ({first_line(error)}); "
            "pip install 'meshnode[postgres]'"
        ) from None
    if engine.dialect.name == "sqlite":
        sa.event.listen(engine, "do_connect", _create_sqlite_file)
        if url.endswith(EXCLUSIVE):
            sa.event.listen(engine, "connect", _lock_exclusively)
        sa.event.listen(engine, "connect", _set_up_sqlite)
        sa.event.listen(engine, "begin", _begin_sqlite)
    else:
        sa.event.listen(engine, "begin", _begin_postgres)
    return engine


def is_lost(error: Exception) -> bool:
    """Return whether this is a connection failure or a conflict that is worth retrying."""
    if not isinstance(error, DBAPIError):
        return False
    if error.connection_invalidated:
        return True
    state = getattr(error.orig, "sqlstate", None)
    if type(error.orig).__module__.partition(".")[0] != "psycopg" or not isinstance(error, sa.exc.OperationalError):
        return False
    # No SQLSTATE: unreachable. 08: connection error. 57P: starting or stopping. 53300: too many connections.
    # 40P01: a deadlock, as between runs that share chunks.
    return state is None or state.startswith(("08", "57P", "53300", "40P01"))


def is_forbidden(error: Exception) -> bool:
    """Return whether the database role lacks a privilege, or does not own a table."""
    return getattr(getattr(error, "orig", None), "sqlstate", None) == "42501"


def storage_error(store: str, error: Exception) -> StorageError:
    """Convert a driver's error. store: the URL without its password."""
    cause, message = getattr(error, "orig", None) or error, f"{store}: {first_line(error)}"
    is_corrupt = getattr(cause, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
    if is_corrupt or getattr(cause, "sqlstate", None) in ("XX001", "XX002"):
        advice = "stop its nodes, move it aside, and restore a backup"
        return StorageError(f"{message}; if this is the run store, it is damaged: {advice}", reason=Reason.DAMAGED)
    if is_forbidden(error):
        message += "; connect as the owner of the tables, or grant this role all privileges on them and their sequences"
    return StorageError(message)


def first_line(error: Exception) -> str:
    """Return the first line of a driver's error message."""
    cause = getattr(error, "orig", None) or error
    if getattr(cause, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL:
        return FULL
    return (str(cause).strip().splitlines() or [type(cause).__name__])[0]


def growth_limit(connection: Connection) -> SqliteGrowthLimit | None:
    """Return the growth limit of a connection to an SQLite file, or None for any other database."""
    limit: SqliteGrowthLimit | None = connection.info.get("growth limit")
    return limit


def _create_sqlite_file(_dialect: object, _record: object, arguments: Any, options: dict[str, Any]) -> None:
    if arguments[0] != ":memory:" and not options.get("uri"):
        create_database_file(Path(arguments[0]))


def _lock_exclusively(connection: Any, _record: object) -> None:
    connection.execute("PRAGMA locking_mode = EXCLUSIVE")


def _set_up_sqlite(connection: Any, record: Any) -> None:
    connection.isolation_level = None  # the driver's BEGIN is too late for DDL; see `_begin_sqlite`
    connection.create_function(GUARD, 0, lambda: None)
    file = connection.execute("PRAGMA database_list").fetchone()[2]
    mode = "DELETE" if file and is_shared(Path(file)) else "WAL"
    if file and not Path(file).stat().st_size:  # it takes effect only before the first write
        for pragma in ("busy_timeout = 0", "auto_vacuum = INCREMENTAL", f"busy_timeout = {int(BUSY_S * 1000)}"):
            _execute_with_retry(connection, f"PRAGMA {pragma}")
    for pragma in (f"journal_mode = {mode}", *_PRAGMAS):
        _execute_with_retry(connection, f"PRAGMA {pragma}")
    if file:
        record.info["growth limit"] = SqliteGrowthLimit(connection, Path(file))


def _execute_with_retry(connection: Any, statement: str) -> None:
    """Execute a statement, retrying on SQLITE_BUSY.

    Switching to WAL upgrades a read lock, which ignores the busy timeout if another connection does the same.
    """
    until = time.monotonic() + BUSY_S
    while True:
        try:
            connection.execute(statement)
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY or time.monotonic() > until:
                raise
            time.sleep(BUSY_PAUSE_S)
        else:
            return


def _begin_postgres(connection: Connection) -> None:
    # A suspended client, whether idle or not reading a result, loses its transaction, and repeats it when it resumes.
    limits = ("idle_in_transaction_session_timeout", "tcp_user_timeout")
    connection.exec_driver_sql("SELECT " + ", ".join(f"set_config('{one}', '{STALLED_S}s', true)" for one in limits))


def _begin_sqlite(connection: Connection) -> None:
    # IMMEDIATE waits for another process's write; a plain BEGIN that reads first would fail instead of waiting.
    connection.exec_driver_sql("BEGIN IMMEDIATE")
    if (limit := growth_limit(connection)) is not None:
        limit.update()
