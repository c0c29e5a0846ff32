"""The reason for which an attempt's script must be stopped."""

from __future__ import annotations

import asyncio

from meshnode.errors import MeshError


class Interruption:
    """error: the first one reported. is_stopping: set by that error, or when the script has ended.

    model: that of the request which a limit has rejected with that error, if any.
    """

    def __init__(self) -> None:
        self.error: MeshError | None = None
        self.model = ""
        self.is_stopping = asyncio.Event()
        self._is_reported = asyncio.Event()

    def report(self, error: MeshError, model: str = "") -> None:
        """Request that the script be stopped, unless it is stopping already."""
        if not self.is_stopping.is_set():
            self.error = error
            self.model = model
            self.is_stopping.set()
            self._is_reported.set()

    async def wait(self) -> MeshError:
        """Wait for the first error."""
        await self._is_reported.wait()
        assert self.error is not None
        return self.error
