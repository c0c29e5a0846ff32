"""Writes a team's data in the current directory: API keys, promotions, and detached runs in every status.

`write_store.py` runs it with a release's code, and the tests call its helpers with today's.
"""

import asyncio
import json
from contextlib import suppress
from pathlib import Path

import httpx
import msgspec

import meshnode
from meshnode.models.embedded.server import running
from meshnode.state.replication import replica

TEXTS = ("abc", "né", "abc", "xyz")  # the model reverses only "abc"
#: The names of the evaluations, and what their last two rows do while the store is written.
EVALUATIONS = {"done": "", "with-failures": "fails", "paused": "hangs", "cancelled": "hangs", "interrupted": "hangs"}
TRIALS = 4


def examples(stage):
    """The examples of a run."""
    return [{"text": text, "answer": text[::-1], "stage": stage if at > 1 else ""} for at, text in enumerate(TEXTS)]


def config_for(folder, model):
    """The settings of the team's node."""
    small = {"base": model.base, "price_input": 1000, "price_output": 2000}
    return meshnode.Config(name="team", port=0, data_dir=folder / "data", models={"small": small}, drain_timeout_s=0)


async def request(node, path, body=None, key=None):
    """Send a GET request, or a POST request if there is a body, with an API key or the node's token."""
    async with httpx.AsyncClient(base_url=f"http://{node.ready['http']}", trust_env=False, timeout=60) as client:
        headers = {"Authorization": f"Bearer {key or node.token}"}
        return await client.request("GET" if body is None else "POST", path, json=body, headers=headers)


async def write():
    """Write the data, and return what the release reports about it."""
    from app import app

    replica.SNAPSHOT_EVERY = 25  # so that records are in a snapshot, and in the entries behind it
    async with running() as model, meshnode.Node(config_for(Path(), model), app=app) as node:
        keys = {}
        for name, fields in (("alice", {"read": True}), ("bob", {"models": ["other"]}), ("carol", {})):
            keys[name] = (await request(node, "/models/keys", {"name": name, **fields})).json()["key"]
        (await request(node, "/models/keys/revoke", {"name": "carol"})).raise_for_status()
        for temperature in (0.1, 0.2, 0.3):
            await node.programs.promote("staged", {"variables": {"temperature": temperature}}, source="a test")
        await node.programs.rollback("staged")
        await optimize(node)
        for name, stage in EVALUATIONS.items():
            await evaluate(node, name, stage)
        return {
            "keys": keys,
            "key_list": (await request(node, "/models/keys")).json(),
            "promotions": msgspec.to_builtins(await node.programs.history("staged")),
            "runs": {status.name: msgspec.to_builtins(status) for status in await node.detached.list()},
            "spent": (await request(node, "/models/spent?by=run")).json(),
        }


async def evaluate(node, name, stage):
    """Bring an evaluation to the status in its name. The interrupted one is still running when the node stops."""
    run = await node.detached.evaluate("staged", examples(stage), metric="same", name=name, budget_usd=50)
    if stage != "hangs":
        await run.wait(60)
        return
    async with asyncio.timeout(60):
        while len([row async for row in run.rows()]) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    if name != "interrupted":
        await (run.pause() if name == "paused" else run.cancel())


async def optimize(node):
    """Finish one optimization, and pause another after some of its trials."""
    data = [{"text": "abc", "answer": "cba", "latency_s": 0.3}]
    options = {"metric": "same", "variables": ["temperature"], "max_trials": TRIALS, "parallel": 1}
    await (await node.detached.optimize("reverse", data, name="optimised", **options)).wait(60)
    run = await node.detached.optimize("reverse", data, name="half-optimised", **options)
    while not (await run.progress()).done:  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    await run.pause()
    with suppress(meshnode.MeshError):
        await run.wait(60)


if __name__ == "__main__":
    Path("told.json").write_text(json.dumps(asyncio.run(write()), ensure_ascii=False, indent=1) + "\n")
