"""An endpoint on a stub server, for tests of what it learns from rejections."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from meshnode.core.config.models import checked
from meshnode.models.endpoints.local import Endpoint
from meshnode.models.request_types import Backend
from tests.meshnode.models.stub import Stub, StubHandler, whole


def rejection(message: str, status: int = 400) -> StubHandler:
    return whole(status, {"error": {"message": message}})


@asynccontextmanager
async def endpoint(*handlers: StubHandler, **settings: Any) -> AsyncIterator[tuple[Stub, Backend]]:
    async with Stub(*handlers) as stub:
        server = Endpoint("small", checked("small", {"base": stub.base, **settings}), "node", lambda: None)
        try:
            yield stub, server.answer
        finally:
            await server.aclose()
