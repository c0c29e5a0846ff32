"""A DSPy program that searches over HTTP and then asks a mesh model."""

from __future__ import annotations

import os
import urllib.request
from typing import Any

import dspy

import meshnode

app = meshnode.App()


class Rag(dspy.Module):
    def __init__(self) -> None:
        super().__init__()
        self.respond = dspy.Predict("context, question -> answer")

    def forward(self, question: str) -> Any:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"{os.environ['SEARCH_URL']}/search?q={question}", timeout=30) as response:
            return self.respond(context=response.read().decode(), question=question)


@app.lm
def lm() -> dspy.LM:
    return dspy.LM("mesh/gpt", max_tokens=200, cache=False)


@app.program("rag")
def rag() -> Rag:
    return Rag()
