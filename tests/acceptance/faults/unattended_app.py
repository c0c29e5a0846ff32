"""The app for the unattended tests; its program calls the model group `best`."""

from __future__ import annotations

from typing import Any

import meshnode
from tests.e2e.lm_app import DEMOS, prompt

app = meshnode.App()


@app.program("word_of")
def word_of() -> Any:
    def run(inputs: dict[str, Any], session: Any) -> dict[str, Any]:
        response = session.models.chat("best", prompt(DEMOS, inputs["text"]), temperature=0.0, reuse=False)
        return {"answer": response.text.strip()}

    return run
