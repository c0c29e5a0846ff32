"""The program of the real-model benchmark. The benchmark's process holds the model, and responds over a socket."""

import asyncio
import json
import os

import meshnode

SOCKET = "BENCHMARK_MODEL_SOCKET"

app = meshnode.App()


@app.program("label")
def label():
    async def classify(inputs, state=None):
        reader, writer = await asyncio.open_unix_connection(os.environ[SOCKET])
        try:
            writer.write(json.dumps({"demos": (state or {}).get("demos", []), "text": inputs["text"]}).encode())
            writer.write_eof()
            return {"answer": (await reader.read()).decode()}
        finally:
            writer.close()

    return classify
