"""Reads the rows of a job for display. Each is a model request with its response."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnode.evaluation.results import Row

KIND = "job"


def split_request(row: Row) -> tuple[Any, Any, Any]:
    """Return a row's last message, model and generated text. Earlier messages are mostly the same in every row."""
    output = row.prediction.get("output") if isinstance(row.prediction, Mapping) else row.prediction
    if not isinstance(request := row.example, Mapping):
        return request, None, output
    text = next((request[name] for name in ("messages", "input", "contents", "prompt") if request.get(name)), request)
    while isinstance(text, list | Mapping):
        parts = text[-1:] if isinstance(text, list) else [text.get(name) for name in ("content", "parts", "text")]
        if (inner := next((part for part in parts if isinstance(part, str | list | Mapping)), None)) is None:
            break
        text = inner
    return text, request.get("model"), output
