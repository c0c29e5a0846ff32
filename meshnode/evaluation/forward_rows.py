"""Reads the stored `forward` calls of a named DSPy run for display, without importing DSPy.

Such a run stores each worker response as it was serialized (`integrations.dspy.worker`, `integrations.dspy.codec`).
A forward has no score, and its arguments are stored only as a hash: the inputs of its first predictor are shown.
"""

from __future__ import annotations

from typing import Any

from meshnode.account import MAX_STEP_BYTES, MAX_STEPS, Account, Step
from meshnode.core.serialization import unpack
from meshnode.core.text.json_text import to_json
from meshnode.evaluation.table_export import plain
from meshnode.usage import Tally, Use

KIND = "dspy"
TAG = "\0mesh"  # the key that marks a serialized DSPy or pydantic value


def read_forward(stored: bytes) -> tuple[Any, Any, Account]:
    """Return the inputs, prediction, model usage and steps of one stored `forward` call."""
    response = unpack(stored)
    trace = [(name, _untagged(inputs), _untagged(outputs)) for name, _, inputs, outputs in response["trace"]]
    prediction = _untagged(response["prediction"]) if response["place"] is None else trace[response["place"]][2]
    steps = [Step(name or "predictor", _json(inputs), _json(outputs)) for name, inputs, outputs in trace[:MAX_STEPS]]
    return trace[0][1] if trace else None, prediction, Account(_uses(response), steps, len(trace) - len(steps))


def _uses(response: dict[str, Any]) -> list[Use]:
    tally = Tally()
    for model, usage in response["usage"]:
        prompt = usage.get("prompt_tokens") or usage.get("input_tokens") or 0
        completion = usage.get("completion_tokens") or usage.get("output_tokens") or 0
        tally.count(model, prompt_tokens=prompt, completion_tokens=completion)
    return tally.take()


def _untagged(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [_untagged(item) for item in value]
    if not isinstance(value, dict):
        return value
    if TAG not in value:
        return {key: _untagged(item) for key, item in value.items()}
    if value[TAG] == "dict":
        return {str(_untagged(key)): _untagged(item) for key, item in value["items"]}
    return next((_untagged(value[key]) for key in ("fields", "held", "member", "name") if key in value), None)


def _json(value: Any) -> str:
    return to_json(plain(value))[:MAX_STEP_BYTES].decode("utf-8", "ignore")
