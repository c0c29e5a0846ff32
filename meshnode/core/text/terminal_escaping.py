"""Escapes user-supplied text for display in a terminal.

Names, values and errors may contain line breaks, escape sequences or bidirectional marks that forge or hide output.
They are replaced with Python-style escapes. Pass all such text through `visible` before printing it.
"""

from __future__ import annotations

import re
from functools import cache

# Control characters, line separators, bidirectional marks, zero-width spaces and surrogates. Joiners are allowed
# because emoji and some scripts need them.
_UNSAFE = (
    r"[\x00-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2064\u2066-\u206f"
    r"\ufeff\ufff9-\ufffb\ud800-\udfff]"
)
_SHORT = {"\n": "\\n", "\r": "\\r", "\t": "\\t"}


@cache
def _unsafe_pattern() -> re.Pattern[str]:
    """Compile the pattern lazily; a node that logs JSON saves 0.2 MB."""
    return re.compile(_UNSAFE)


def visible(value: object) -> str:
    """Return the value as one line with control characters escaped."""
    return _unsafe_pattern().sub(_escape, str(value))


def visible_json(text: str) -> str:
    """Escape control characters in encoded JSON, preserving its value and its line breaks."""
    return _unsafe_pattern().sub(lambda found: "\n" if found[0] == "\n" else f"\\u{ord(found[0]):04x}", text)


def _escape(found: re.Match[str]) -> str:
    character = found[0]
    return _SHORT.get(character) or (f"\\x{ord(character):02x}" if character < "\x80" else f"\\u{ord(character):04x}")
