"""Scale a DSPy program from a notebook to several hosts.

First, put the same `app.py` on every host. It defines the program and its model. Endpoints and API keys come from each
host's environment and are never sent over the mesh:

    import os, dspy, meshnode
    app = meshnode.App()
    @app.program("qa")
    def qa():
        return dspy.ChainOfThought("question -> answer")
    @app.lm
    def lm():
        return dspy.LM("openai/gpt-4o-mini", api_base=os.environ["LM_BASE"], api_key=os.environ["LM_KEY"])

On each host, run `pip install '.[dspy,examples]'`, copy the mesh.key from `meshnode keygen`, and start a node:

    host-a$ meshnode start --bind 0.0.0.0 --mesh-key mesh.key --app app:app --worker-threads 32
    host-b$ meshnode start --bind 0.0.0.0 --mesh-key mesh.key --app app:app --worker-threads 32 --seed host-a:7700

`main` below is the notebook code. It differs from plain DSPy only in `mesh.remote`, `mesh.Evaluate` and
`mesh.BootstrapFewShot`. Every DSPy optimizer accepts the remote program unchanged. To try it on one machine:

    meshnode lm serve --port 9000 &
    export LM_BASE=http://127.0.0.1:9000/v1
    meshnode start --app examples.app:app --bind 127.0.0.1 &
    python -m examples.dspy_notebook 127.0.0.1:7700
"""

from __future__ import annotations

import sys
from typing import Any

import dspy

import meshnode
from examples import docstrings
from examples.app import app
from examples.dspy_app import PROGRAM, lm


def exact(example: Any, prediction: Any, trace: object = None) -> bool:  # noqa: ARG001 (as DSPy calls it)
    """Whether the answer is the expected one."""
    return bool(example.answer == prediction.answer)


def main(seed: str) -> None:
    """Evaluate, compile and save the program on the mesh."""
    train, dev = ([dspy.Example(one).with_inputs("docstring") for one in part[:100]] for part in docstrings.load())
    dspy.configure(lm=lm())
    with meshnode.connect(seed, app=app) as mesh:
        program = mesh.remote(PROGRAM)
        evaluate = mesh.Evaluate(devset=dev, metric=exact, display_progress=True)
        print("as written:", evaluate(program).score)
        with mesh.session(run="first-try"):  # rerunning after a crash reuses completed calls
            best = mesh.BootstrapFewShot(metric=exact, max_labeled_demos=48).compile(program, trainset=train)
        print("compiled:  ", evaluate(best).score)
        best.save("best.json")  # plain DSPy loads it


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python -m examples.dspy_notebook HOST:PORT, the address of any node")
    main(sys.argv[1])
