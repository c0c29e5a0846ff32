"""The trace attached to a candidate: a list of steps, each with the inputs and outputs of one call.

    [{"inputs": {"question": "…"}, "outputs": {"answer": "…"}, "score": 1.0}]                 a plain program's run
    [{"predictor": "query", "inputs": {…}, "outputs": {…}}, {"predictor": "reply", …}]        a DSPy program's
    []                                                                                        a plain example, not run

Complex values become JSON strings. Above MAX_TRACE_BYTES, trailing steps are replaced by a count: {"left_out": 2}.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from consensus.selection.candidates import MAX_TRACE_BYTES, trace_error
from meshnode.core.text.json_text import to_common_json

LABELED = b"[]"

_PLAIN = (str, int, float, bool, type(None))


def trace_of(steps: Sequence[Mapping[str, Any]]) -> bytes:
    """Encode steps as a JSON trace of at most MAX_TRACE_BYTES."""
    written = [to_common_json(_step(step), order="sorted") for step in steps]
    left_out = 0
    while written and len(trace := _list(written, left_out)) > MAX_TRACE_BYTES:
        written.pop()
        left_out += 1
    trace = _list(written, left_out)
    assert trace_error(trace) is None, "the encoded trace must be valid"
    return trace


def steps_of(trace: bytes) -> list[dict[str, Any]]:
    """Decode a trace. Raises msgspec.DecodeError if it is malformed."""
    return msgspec.json.decode(trace, type=list[dict[str, Any]])


def _list(steps: Sequence[bytes], left_out: int) -> bytes:
    last = [msgspec.json.encode({"left_out": left_out})] if left_out else []
    return b"[" + b",".join([*steps, *last]) + b"]"


def _step(step: Mapping[str, Any]) -> dict[str, Any]:
    return {
        str(name): {str(field): _plain(one) for field, one in value.items()}
        if isinstance(value, Mapping)
        else _plain(value)
        for name, value in step.items()
    }


def _plain(value: Any) -> Any:
    if type(value) in _PLAIN or (type(value) is list and all(type(one) in _PLAIN for one in value)):
        return value
    return to_common_json(value, str, order="sorted").decode()
