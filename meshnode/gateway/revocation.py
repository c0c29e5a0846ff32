"""Ends the pending model requests of a personal key when it is revoked.

A request is cancelled as if its client had disconnected, which removes it from any queue on any node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from consensus.machines.api_keys import ApiKey, ApiKeys
from meshnode.errors import MeshError
from meshnode.gateway.authentication import CredentialError

KEY_CHECK_S = 0.05


class RevocationWatcher:
    """Checks the keys of all pending requests with one timer, which stops when there are none."""

    def __init__(self, keys: Callable[[], ApiKeys]) -> None:
        self._keys = keys
        self._pending: dict[bytes, set[asyncio.Timeout]] = {}  # by key digest
        self._timer: asyncio.TimerHandle | None = None

    async def until_revoked[T](self, key: ApiKey, response: Awaitable[T]) -> T:
        """Await a response. Raises CredentialError if the key is revoked first."""
        cutoff, pending = asyncio.timeout(None), self._pending.setdefault(key.digest, set())
        pending.add(cutoff)
        self._schedule()
        try:
            async with cutoff:
                return await response
        except TimeoutError:
            if not cutoff.expired():
                raise
            message = "this API key was revoked; request a new one"
            raise CredentialError("unauthorized", message, f"user:{key.user}") from None
        finally:
            pending.discard(cutoff)

    def _schedule(self) -> None:
        if self._timer is None and self._pending:
            self._timer = asyncio.get_running_loop().call_later(KEY_CHECK_S, self._check)

    def _check(self) -> None:
        self._timer = None
        self._pending = {digest: pending for digest, pending in self._pending.items() if pending}
        with suppress(MeshError):  # this node does not know the keys at present
            keys = self._keys()
            for digest in [digest for digest in self._pending if keys.with_digest(digest) is None]:
                for cutoff in self._pending.pop(digest):
                    cutoff.reschedule(0)
        self._schedule()
