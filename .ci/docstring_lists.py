"""A Griffe extension for the API reference: docstring lines of the form "name: meaning" become list items."""

from __future__ import annotations

import re
from typing import Any

import griffe

ENTRY = re.compile(r"^([a-z_]\w*(?:, [a-z_]\w*)*): ", re.MULTILINE)


class DocstringLists(griffe.Extension):
    """Rewrites each docstring as it is loaded."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        """Start a list item at each entry."""
        if obj.docstring is not None:
            obj.docstring.value = ENTRY.sub(r"\n- `\1`: ", obj.docstring.value)
