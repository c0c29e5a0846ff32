"""A model whose responses a test can hold back, to look at a run in progress."""

import threading

from tests.meshnode.optimization.reflective.model import Dictionary


class HeldDictionary(Dictionary):
    """Holds each request that contains a key of `gates`, until that gate is set."""

    def __init__(self, *texts):
        super().__init__()
        self.gates = {text: threading.Event() for text in texts}

    def answer(self, body):
        for text, gate in self.gates.items():
            if text in str(body["messages"]):
                gate.wait(300)
        return super().answer(body)
