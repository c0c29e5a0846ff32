"""The app of docs/tutorial.md: routes a support ticket to a team."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import meshnode

app = meshnode.App()

DEMOS = [{"ticket": "Please refund my last payment", "answer": "billing"}]


@app.program("triage")
def triage() -> Callable[..., dict[str, str]]:
    """Build the program. Its state holds the demos that the prompt shows."""

    def run(inputs: Mapping[str, Any], session: Any, state: Mapping[str, Any] | None = None) -> dict[str, str]:
        shown = [f"Ticket: {one['ticket']}\nTeam: {one['answer']}" for one in (state or {}).get("demos", DEMOS)]
        prompt = ["Name the team: billing, accounts or shipping.", *shown, f"Ticket: {inputs['ticket']}\nTeam:"]
        return {"answer": session.models.chat("small", "\n\n".join(prompt), max_tokens=5).text.strip()}

    return run
