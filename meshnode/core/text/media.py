"""Names the pictures, sounds and files in a value, so that a display does not print their base64."""

from __future__ import annotations

import json
import re
from typing import Any

MARKER = "<<CUSTOM-TYPE-START-IDENTIFIER>>"  # DSPy formats media as a JSON list of parts between these two
_END_MARKER = "<<CUSTOM-TYPE-END-IDENTIFIER>>"
DATA_URL = re.compile(r"data:([\w.+-]+/[\w.+-]+);base64,([A-Za-z0-9+/=]+)")


def with_media_named(value: Any) -> Any:
    """Return a JSON value with a label such as "[image/png, 30 kB]" in the place of all encoded data."""
    if isinstance(value, str):
        return DATA_URL.sub(lambda found: _label(found[1], found[2]), unformatted(value))
    if isinstance(value, list):
        return list(map(with_media_named, value))
    if not isinstance(value, dict):
        return value
    named = {name: with_media_named(item) for name, item in value.items()}
    kind = f"audio/{value['audio_format']}" if "audio_format" in value else value.get("media_type", "text/plain")
    if kind != "text/plain" and isinstance(value.get("data"), str):
        named["data"] = _label(kind, value["data"])
    return named


def unformatted(text: str) -> str:
    """Replace the media that DSPy has formatted for a prompt by their URLs."""
    result, *sections = text.split(MARKER)
    for section in sections:
        payload, _, rest = section.partition(_END_MARKER)
        try:
            result += " ".join(map(_part_as_text, json.loads(payload))) + rest
        except ValueError, TypeError, LookupError, AttributeError, RecursionError:
            result += MARKER + section
    return result


def _part_as_text(part: dict[str, Any]) -> str:
    if isinstance(nested := part.get(part["type"]), dict):  # DSPy 3.4 writes OpenAI's parts
        part = nested
    if "data" in part:
        kind = part.get("media_type") or f"audio/{part['format']}"
        return f"data:{kind};base64,{part['data']}"
    return str(part.get("url") or part.get("file_data") or part["text"])


def _label(kind: str, encoded: str) -> str:
    return f"[{kind}, {max(1, round(len(encoded) * 3 / 4000)):,} kB]"
