"""Detects the monkey patches of gevent and eventlet, under which a node cannot have a thread of its own.

As a greenlet, uvloop never yields to the others. The standard event loop would, but it would count as the running loop
of every greenlet, stall with each of them, and go on running in forked children.
"""

from __future__ import annotations

import threading

from meshnode.errors import ConfigError

_REMEDIES = {
    "gevent": "with gunicorn, use -k gthread; in your own script, patch_all(thread=False, queue=False)",
    "eventlet": "use threads (gunicorn -k gthread)",
}


def require_real_threads() -> None:
    """Raise ConfigError if threads are patched to be greenlets."""
    library = threading.get_ident.__module__.partition(".")[0]
    if library in _REMEDIES:
        raise ConfigError(f"a node needs a real thread, which {library}'s monkey patch prevents; {_REMEDIES[library]}")
