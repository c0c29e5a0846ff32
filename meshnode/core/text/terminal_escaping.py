"""Text of users in a terminal: it stays text.

A name, a value or an error may hold what a terminal obeys: a line break that makes a row of its own, an escape sequence
that sets the window's title or hides all that follows, a mark that turns the order of letters round. Here each is
written out, as Python writes it. Whatever puts a person's text on a terminal passes it through `visible`.
"""

from __future__ import annotations

import re
from functools import cache

# Control characters; what separates lines; marks of direction; invisible spaces; halves of characters. Joiners stay:
# they belong to emoji and to words.
_OBEYED = (
    r"[\x00-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2064\u2066-\u206f"
    r"\ufeff\ufff9-\ufffb\ud800-\udfff]"
)
_SHORT = {"\n": "\\n", "\r": "\\r", "\t": "\\t"}


@cache
def _obeyed() -> re.Pattern[str]:
    """To compile it takes 0.2 MB, which a node that logs JSON does without."""
    return re.compile(_OBEYED)


def visible(value: object) -> str:
    """The value's text on one line, with nothing in it that a terminal obeys."""
    return _obeyed().sub(_written_out, str(value))


def visible_json(text: str) -> str:
    """The same for encoded JSON, which stays the same JSON; its own line breaks are kept."""
    return _obeyed().sub(lambda found: "\n" if found[0] == "\n" else f"\\u{ord(found[0]):04x}", text)


def _written_out(found: re.Match[str]) -> str:
    sign = found[0]
    return _SHORT.get(sign) or (f"\\x{ord(sign):02x}" if sign < "\x80" else f"\\u{ord(sign):04x}")
