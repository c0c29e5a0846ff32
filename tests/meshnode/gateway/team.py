"""A team's mesh with personal keys."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import httpx

from meshnode import Node
from tests.meshnode.models.stub import Stub
from tests.meshnode.nodes import Nodes
from tests.support.waiting import until

SHARED = "base64/style+key/with=slashes/"
CHAT = {"model": "m", "messages": [{"role": "user", "content": "hi"}]}


class Team(Nodes):
    """Nodes with private reads, a stub model server and an HTTP client."""

    def __init__(self, folder: Path, stub: Stub, client: httpx.AsyncClient) -> None:
        super().__init__()
        self.stub, self.client, self.key_file = stub, client, folder / "shared.key"
        self.key_file.write_text(SHARED)

    async def node(self, name: str = "a", **settings: Any) -> Node:
        urls = {"m": self.stub.base, "other": self.stub.base}
        return await self.start(
            name, http=True, http_read="token", model_key_file=self.key_file, model_urls=urls, **settings
        )

    async def send(self, node: Node, path: str, body: Any = None, key: str | None = None) -> httpx.Response:
        method, headers = "GET" if body is None else "POST", {"authorization": f"Bearer {key or node.token}"}
        return await self.client.request(method, f"http://{node.ready['http']}{path}", json=body, headers=headers)

    async def status(self, node: Node, key: str) -> int:
        return (await self.send(node, "/v1/models", key=key)).status_code

    async def add(self, node: Node, name: str, **fields: Any) -> str:
        created = await self.send(node, "/models/keys", {"name": name, **fields})
        assert created.status_code == 200, created.text
        await until(lambda: all(has_key(one, name) for one in self.running.values()), "the key on all nodes")
        return created.json()["key"]


def has_key(node: Node, name: str) -> bool:
    return node.mesh.state.machine.api_keys.of_user(name) is not None
