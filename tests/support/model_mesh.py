"""Starts in-process nodes that offer models."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from meshnode.core.config.node import Config
from meshnode.node import Node
from tests.support.waiting import TURNS_S, until


@asynccontextmanager
async def mesh(*offered: dict[str, Any], **settings: Any) -> AsyncIterator[list[Node]]:
    """Start one node per model config, and wait until all offers are known and their nodes have synced."""
    settings.setdefault("gossip_profile", "local")
    async with AsyncExitStack() as stack:
        nodes: list[Node] = []
        for models in offered:
            seeds = [nodes[0].ready["gossip"]] if nodes else []
            config = Config(port=0, http=False, seeds=seeds, models=models, **settings)
            nodes.append(await stack.enter_async_context(Node(config)))
        count = sum(map(len, offered))
        await until(lambda: all(len(node.models.offers()) == count for node in nodes))
        await asyncio.gather(*(node.mesh.state.synced(TURNS_S) for node in nodes if node.models.own))
        yield nodes
