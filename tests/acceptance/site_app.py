"""An app with a shared variable and a program that calls the mesh model "m". As a script, a stand-in for that model."""

import asyncio

import meshnode

MODEL_PORT = 8000

app = meshnode.App()
app.variable("round", int, 0)


@app.program("qa")
def qa():
    return lambda inputs, session: {"answer": session.models.chat("m", inputs["question"], max_tokens=10).text}


async def serve_model() -> None:
    from tests.meshnode.models.stub import Stub, completion

    stub = Stub(completion("yes"))
    stub.port = MODEL_PORT
    async with stub:
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(serve_model())
