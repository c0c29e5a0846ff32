"""An error that ends a streamed response is redacted like any other."""

import httpx

from meshnode.core.text.redaction import HIDDEN
from meshnode.errors import StorageError
from tests.meshnode.server.standin import TOKEN, StandIn, serve


async def test_a_failed_evaluation_does_not_send_a_password():
    async def evaluate(*_args, **_options):
        raise StorageError("cannot reach postgresql://team:hunter2hunter2@db/runs")

    node = StandIn()
    node.evaluate = evaluate
    server = await serve(node)
    try:
        async with httpx.AsyncClient(
            headers={"authorization": f"Bearer {TOKEN}"}, timeout=60, trust_env=False
        ) as client:
            body = b'{"program": "qa", "metric": "exact"}\n{"question": "?"}\n'
            response = await client.post(f"http://{server.address}/evaluate", content=body)
    finally:
        await server.close()
    assert f"{HIDDEN}@db" in response.text
    assert "hunter2" not in response.text
