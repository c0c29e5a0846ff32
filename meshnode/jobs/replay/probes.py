"""Builds the smallest request that shows whether a model is up.

A probe repeats a request that has succeeded, or else sends a short prompt without the failing request's input and
options. Probes also distinguish one refused model from an outage of the whole account.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput
from meshnode.jobs.replay.named_servers import NamedCall
from meshnode.models.json_bodies import encode
from meshnode.models.limits.output_limit import MIN_OUTPUT_TOKENS
from meshnode.models.request_types import Call

PROMPT = "Reply with OK."
_CONTENT = {"role": "user", "parts": [{"text": PROMPT}]}
#: For each field that marks a request's format, the input in that format. A request has the first that matches.
_INPUTS: dict[str, dict[str, Any]] = {
    "messages": {"messages": [{"role": "user", "content": PROMPT}]},
    "input": {"input": PROMPT},
    "prompt": {"prompt": PROMPT},
    "documents": {"query": PROMPT, "documents": [PROMPT]},
    "contents": {"contents": [_CONTENT], "generationConfig": {"maxOutputTokens": MIN_OUTPUT_TOKENS}},
    "content": {"content": _CONTENT},
}
_KEPT = ("model", "stream", "method", "route", "anthropic_version")  # these address the server
_OUTPUT_LIMITS = ("max_tokens", "max_completion_tokens", "max_output_tokens")


def minimal_probe(call: Call) -> Call | None:
    """Return a request like this one without its input and options, or None if it is signed or of an unknown format."""
    if isinstance(call, NamedCall) and (call.is_signed or call.family == "bedrock"):
        return None
    try:
        fields = call.fields
        given = "input" if call.form == "responses" else next((name for name in _INPUTS if name in fields), None)
        inputs = _INPUTS[given] if given else None
        if inputs is None and "requests" in fields:  # Gemini's batch of embeddings
            inputs = {"requests": [{**msgspec.json.decode(fields["requests"])[0], "content": _CONTENT}]}
    except (InvalidInput, LookupError, TypeError, *UNDECODABLE):
        return None
    if inputs is None:
        return None
    kept = {name: fields[name] for name in _KEPT if name in fields}
    limits = {name: MIN_OUTPUT_TOKENS for name in _OUTPUT_LIMITS if name in fields}
    return replace(call, body=encode({**kept, **inputs, **limits}))
