"""Closes a node's locks, listeners and connections in forked children.

A child inherits every descriptor. If it kept those of a node, a process pool would hold the node's ports and data
directory after the node has ended, and peers would not see its connections close. So their owners are registered here,
by weak reference, and each child of `os.fork` closes what they own at that moment, and nothing else.

ZeroMQ opens and accepts connections on its own thread, so those are recognized by their addresses.

A child must not return to the node's event loop either, as it would after `sys.exit` in a task: it would run the node's
callbacks and cleanup a second time, on a selector that it shares with the parent. So it exits when that task ends.
"""

from __future__ import annotations

import asyncio
import os
import select
import socket
import stat
import sys
import threading
import traceback
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NoReturn, Protocol
from weakref import WeakKeyDictionary


class _File(Protocol):
    def fileno(self) -> int: ...


_ANY_HOST = "*"
_CHILD_WAIT_MS = 1000
_owners: WeakKeyDictionary[Any, Callable[[Any], Iterable[Hashable]]] = WeakKeyDictionary()
_loops: list[asyncio.AbstractEventLoop] = []
_forking = threading.local()


def own[F: _File](file: F) -> F:
    """Register a file or socket for as long as it is open, and return it."""
    claim(file, lambda one: [one.fileno()])
    return file


def own_descriptor(owner: object, descriptor: int) -> None:
    """Register the file that a descriptor refers to now, for as long as it is open and `owner` exists."""
    with suppress(OSError, ValueError):  # it is closed already
        if (status := os.fstat(descriptor)).st_ino:  # macOS has none for TCP sockets, so a reuse would go unnoticed
            claim(owner, lambda _: [(descriptor, status.st_dev, status.st_ino)])


def own_listener(listener: socket.socket) -> socket.socket:
    """Register a bound socket and the connections that it accepts for as long as it is open, and return it."""
    claim(listener, lambda one: [bound_to(one.getsockname(), one.type)])
    return listener


def claim[T](owner: T, keys: Callable[[T], Iterable[Hashable]]) -> None:
    """Register an owner. A child calls `keys(owner)` for its descriptors, or for keys of `bound_to` and `connected_to`.

    `keys` must not refer to the owner, which would then never be released.
    """
    _owners[owner] = keys


@contextmanager
def owning_loop() -> Iterator[None]:
    """During the block, a child that a task of the running loop forks exits when that task ends."""
    _loops.append(loop := asyncio.get_running_loop())
    try:
        yield
    finally:
        with suppress(ValueError):  # in a child
            _loops.remove(loop)


def bound_to(address: Any, kind: int = socket.SOCK_STREAM) -> Hashable:
    """Return the key of the sockets with this local address: (host, port), or the path of a Unix socket."""
    return "local", kind, _normalized(address)


def connected_to(address: Any) -> Hashable:
    """Return the key of the sockets that are connected to this (IP address, port).

    With a descriptor in place of the IP address, it matches only that one, and only if it is connected to the port.
    """
    return "remote", _normalized(address)


def _normalized(address: Any) -> Any:
    if not isinstance(address, tuple):
        return address
    host = str(address[0]).strip("[]").removeprefix("::ffff:")
    return _ANY_HOST if host in ("0.0.0.0", "::") else host, int(address[1])


def _keys_of(descriptor: int) -> Iterator[Hashable]:
    """Yield the keys that match a descriptor. Raises OSError at the first that it lacks."""
    status = os.fstat(descriptor)
    yield descriptor
    yield descriptor, status.st_dev, status.st_ino
    if stat.S_ISSOCK(status.st_mode):
        # With this flag, a default timeout cannot change the blocking mode, which the parent shares.
        found = socket.socket(type=socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0), fileno=descriptor)
        try:
            kind, local = found.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE), found.getsockname()
            yield bound_to(local, kind)
            if found.family in (socket.AF_INET, socket.AF_INET6):
                yield bound_to((_ANY_HOST, local[1]), kind)
                yield connected_to(remote := found.getpeername())
                yield connected_to((descriptor, remote[1]))
        finally:
            found.detach()


def _close_owned() -> None:
    owned: set[Hashable] = set()
    for owner, keys in list(_owners.items()):
        with suppress(OSError, ValueError):  # it is closed
            owned.update(keys(owner))
    _owners.clear()
    if not owned:
        return
    with open(os.devnull, "r+b", buffering=0) as null:
        for descriptor in map(int, os.listdir("/proc/self/fd" if os.path.isdir("/proc/self/fd") else "/dev/fd")):
            with suppress(OSError):
                # An inheritable one is being passed to a subprocess: uvloop runs this hook for those too.
                if not os.get_inheritable(descriptor) and any(key in owned for key in _keys_of(descriptor)):
                    # Its number stays taken, or the owner's finalizer could close a file that the child opens later.
                    os.dup2(null.fileno(), descriptor, inheritable=False)


def _before_fork() -> None:
    _forking.task = _forking.pipe = None
    with suppress(RuntimeError):  # this thread runs no loop
        if (task := asyncio.current_task()) is not None and task.get_loop() in _loops:
            _forking.task = task
    if _owners:
        with suppress(OSError):
            _forking.pipe = os.pipe()


def _in_parent() -> None:
    """Wait until the child has closed its copies, so that a node that stops next can restart immediately."""
    pipe, _forking.task = _forking.pipe, None
    if pipe is not None:
        os.close(pipe[1])
        try:
            poller = select.poll()
            poller.register(pipe[0], select.POLLIN)
            poller.poll(_CHILD_WAIT_MS)
        finally:
            os.close(pipe[0])


def _in_child() -> None:
    try:
        _close_owned()
    finally:
        for descriptor in _forking.pipe or ():
            os.close(descriptor)
    _loops.clear()
    if (task := _forking.task) is not None:
        # A task passes its callbacks to `call_soon` as it ends, which is the last moment before the loop continues.
        task.add_done_callback(_exit)
        vars(task.get_loop())["call_soon"] = lambda callback, *args, **_: _exit(*args) if callback is _exit else None


def _exit(task: asyncio.Task[Any]) -> NoReturn:
    error = asyncio.CancelledError() if task.cancelled() else task.exception()
    code = error.code if isinstance(error, SystemExit) else error
    with suppress(Exception):
        if isinstance(code, BaseException):
            traceback.print_exception(code)
        elif not isinstance(code, int | None):
            sys.stderr.write(f"{code}\n")
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code if isinstance(code, int) else int(code is not None))


os.register_at_fork(before=_before_fork, after_in_parent=_in_parent, after_in_child=_in_child)
