"""The exceptions that decoding untrusted bytes can raise."""

from __future__ import annotations

from typing import Final

import msgspec

#: msgspec raises built-in exceptions for invalid UTF-8 and excessive nesting.
UNDECODABLE: Final = (msgspec.MsgspecError, UnicodeError, RecursionError)
