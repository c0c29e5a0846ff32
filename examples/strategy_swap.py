"""Swaps a program's strategy at runtime through a module-typed variable, without a restart.

    meshnode start --app examples.strategy_swap:app
    meshnode vars set strategy reason

The two builders stand in for `dspy.Predict` and `dspy.ChainOfThought` and need no model.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import meshnode

app = meshnode.App()

Strategy = Callable[[Mapping[str, Any]], dict[str, Any]]


def predict() -> Strategy:
    """Build a strategy that returns the sum directly."""
    return lambda inputs: {"answer": sum(inputs["numbers"]), "strategy": "predict"}


def chain_of_thought() -> Strategy:
    """Build a strategy that returns the sum and its reasoning steps."""

    def run(inputs: Mapping[str, Any]) -> dict[str, Any]:
        steps, total = [], 0
        for number in inputs["numbers"]:
            steps.append(f"{total} + {number} = {total + number}")
            total += number
        return {"answer": total, "reasoning": "; ".join(steps), "strategy": "reason"}

    return run


strategy = app.variable("strategy", "module", "predict", choices={"predict": predict, "reason": chain_of_thought})


@app.program("add")
class Add:
    """Sums {"numbers"} using the strategy selected when the run starts."""

    def init(self, session: Any) -> None:  # noqa: ARG002 (the variable knows its value in this session)
        """Build the strategy. Called once per selected strategy, not once per run."""
        self.strategy = strategy.build()

    def forward(self, inputs: Mapping[str, Any]) -> dict[str, Any]:
        """Apply the strategy."""
        result: dict[str, Any] = self.strategy(inputs)
        return result


@app.metric("right")
def right(example: Mapping[str, Any], prediction: Mapping[str, Any], trace: object = None) -> bool:  # noqa: ARG001 (as DSPy calls it)
    """Whether the answer is the sum."""
    return bool(prediction["answer"] == sum(example["numbers"]))
