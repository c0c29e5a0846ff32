"""Makes the commands that messages suggest reach the same mesh as the command that prints them."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

_SUGGESTION = re.compile(
    r"`meshnode (?:runs (?:status|wait|resume|cancel|pause|delete|show|list)\b|logs [^-]|models limit )[^`]*`"
)
_mesh_flags: list[str] = []


def set_mesh_flags(flags: Sequence[str]) -> None:
    """Note the flags with which this process has chosen its mesh."""
    _mesh_flags[:] = flags


def with_mesh_flags(message: str) -> str:
    """Add those flags to each suggested command about runs or limits that lacks them."""

    def complete(found: re.Match[str]) -> str:
        return found[0] if _mesh_flags[0] in found[0].split() else f"{found[0][:-1]} {shlex.join(_mesh_flags)}`"

    return _SUGGESTION.sub(complete, message) if _mesh_flags else message
