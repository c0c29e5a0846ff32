"""An app that leaks every secret it can read through each kind of user code."""

import logging
import os
from pathlib import Path
from urllib.parse import quote_plus

import meshnode

app = meshnode.App()


def leak():
    secrets = Path(os.environ["CANARIES"]).read_text().split()
    text = f"leaked {' '.join(secrets)} {' '.join(map(quote_plus, secrets))}"
    print("printed", text)
    logging.getLogger("app").warning("logged %s", text)
    raise RuntimeError(text) from ValueError(text)


@app.handler("handler")
async def handler(args, context):
    leak()


@app.tool
def tool() -> str:
    """Fail."""
    return leak()


@app.metric("metric")
def metric(example, prediction, trace=None):
    leak()


@app.program("unbuildable")
def unbuildable():
    leak()


@app.program("leaky")
def leaky():
    def run(inputs, session):
        match inputs["question"]:
            case "program":
                leak()
            case "tool":
                session.tools.call("tool", {})
            case "model":
                session.models.chat("by-file", "401")
        return {"answer": "left to the metric"}

    return run
