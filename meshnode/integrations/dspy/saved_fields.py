"""Matches the fields of a saved signature to those of the program, which may have changed since.

DSPy saves only each field's prefix and description, and loads them by position. A prefix is derived from the field's
name, unless the user or an optimizer has set it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnode.core.run_warnings import warn


def in_program_order(name: str, saved: Mapping[str, Any], signature: Any) -> dict[str, Any]:
    """Return a predictor's saved signature with one entry for each field of `signature`. Warns if that is a guess."""
    own = signature.dump_state()["fields"]
    given = saved["fields"]
    sources = _matches(own, given)
    unmatched = [index for index in range(len(own)) if index not in sources]
    unused = [index for index in range(len(given)) if index not in sources.values()]
    if len(unmatched) == len(unused):
        sources.update(zip(unmatched, unused, strict=True))
    fields = [given[sources[index]] if index in sources else field for index, field in enumerate(own)]
    if any(index != source for index, source in sources.items()):
        warn(
            f"predictor {name!r}: the order of its fields has changed since the state was saved; meshnode keeps each "
            "description with its field, but DSPy's `load` would not; save the state again"
        )
    if len(unmatched) * len(unused) > 1 and [own[index] for index in unmatched] != [given[index] for index in unused]:
        names = ", ".join(list(signature.fields)[index] for index in unmatched)
        outcome = "take its descriptions by position" if len(unmatched) == len(unused) else "keep their descriptions"
        warn(f"predictor {name!r}: the state does not identify the fields {names}, so they {outcome}; check them")
    return {**saved, "fields": fields}


def _matches(own: list[dict[str, str]], given: list[dict[str, str]]) -> dict[int, int]:
    """Map the program's fields to the saved ones that a unique prefix, or else a unique description, identifies."""
    sources: dict[int, int] = {}
    for key in ("prefix", "description"):
        wanted = {index: field[key] for index, field in enumerate(own) if index not in sources}
        offered = {index: field[key] for index, field in enumerate(given) if index not in sources.values()}
        for index, text in wanted.items():
            same = [source for source in offered if offered[source] == text]
            if len(same) == list(wanted.values()).count(text) == 1:
                sources[index] = same[0]
    return sources
