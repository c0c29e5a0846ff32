"""The retry policy of commands that wait for a detached run, whose node may restart meanwhile."""

from __future__ import annotations

import time

from meshnode.errors import MeshError

RECONNECT_S = 60.0
RETRY_S = 1.0


def pause_before_retry(error: Exception, last_contact_at: float) -> None:
    """Sleep, or raise MeshError if the last contact, a `time.monotonic()`, was too long ago."""
    if time.monotonic() - last_contact_at > RECONNECT_S:
        raise MeshError(f"{error}; the run is unaffected, wait for it on another --node") from None
    time.sleep(RETRY_S)
