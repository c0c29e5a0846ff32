"""The program of the real-model benchmark. The benchmark's process holds the model, and responds over a socket."""

import asyncio
import json
import os

import meshnode

SOCKET = "BENCHMARK_MODEL_SOCKET"

app = meshnode.App()


async def complete(demos: list[dict[str, str]], text: str) -> str:
    reader, writer = await asyncio.open_unix_connection(os.environ[SOCKET])
    try:
        writer.write(json.dumps({"demos": demos, "text": text}).encode())
        writer.write_eof()
        return (await reader.read()).decode()
    finally:
        writer.close()


@app.program("label")
def label():
    async def classify(inputs, state=None):
        return {"answer": await complete((state or {}).get("demos", []), inputs["text"])}

    return classify
