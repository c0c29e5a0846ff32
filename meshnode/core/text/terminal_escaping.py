"""Escapes user-supplied text for display in a terminal.

Names, values and errors may contain line breaks, escape sequences or bidirectional marks that forge or hide output.
They are replaced with Python-style escapes. Pass all such text through `visible` before printing it.
"""

from __future__ import annotations

import re
from functools import cache

# Control characters, line separators, bidirectional marks, zero-width spaces and surrogates. Joiners are allowed
# because emoji and some scripts need them.
_OBEYED = (
    r"[\x00-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2064\u2066-\u206f"
    r"\ufeff\ufff9-\ufffb\ud800-\udfff]"
)
_SHORT = {"\n": "\\n", "\r": "\\r", "\t": "\\t"}


@cache
def _obeyed() -> re.Pattern[str]:
    """Compile the pattern lazily; a node that logs JSON saves 0.2 MB."""
    return re.compile(_OBEYED)


def visible(value: object) -> str:
    """Return the value as one line with control characters escaped."""
    return _obeyed().sub(_written_out, str(value))


def visible_json(text: str) -> str:
    """Escape control characters in encoded JSON, preserving its value and its line breaks."""
    return _obeyed().sub(lambda found: "\n" if found[0] == "\n" else f"\\u{ord(found[0]):04x}", text)


def _written_out(found: re.Match[str]) -> str:
    sign = found[0]
    return _SHORT.get(sign) or (f"\\x{ord(sign):02x}" if sign < "\x80" else f"\\u{ord(sign):04x}")
