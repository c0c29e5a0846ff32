"""Interrupts another thread by raising an exception in it."""

from __future__ import annotations

import ctypes
import threading


def raise_in_thread(thread: threading.Thread, exception: type[BaseException] | None) -> None:
    """Raise `exception` in a started thread at its next bytecode instruction; None cancels an undelivered one.

    A thread blocked in C code (a socket, a lock, `time.sleep`) sees the exception only when that call returns.
    """
    assert thread.ident is not None
    ctypes.pythonapi.PyThreadState_SetAsyncExc(
        ctypes.c_ulong(thread.ident), None if exception is None else ctypes.py_object(exception)
    )
