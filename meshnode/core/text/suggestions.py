"""Suggests the intended name for a misspelled one, for "did you mean" hints in error messages."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from difflib import get_close_matches

#: How many names a lookup compares if programs may repeat it on the event loop. Each comparison takes microseconds.
MAX_COMPARED = 200


def closest_match(name: str, known: Iterable[str], *, cutoff: float = 0.6) -> str | None:
    """Return the known name most similar to `name`, or None if none reaches the similarity `cutoff` (0 to 1)."""
    return next(iter(get_close_matches(name, list(known), n=1, cutoff=cutoff)), None)


def other_case(name: object, known: Iterable[object]) -> str | None:
    """Return the only known name that equals `name` but for letter case, if there is exactly one."""
    found = [one for one in known if isinstance(one, str) and one.casefold() == str(name).casefold()]
    return found[0] if len(found) == 1 else None


def spelling_in(name: str, known: Collection[object]) -> str | None:
    """Return `name` if it is known, or else its `other_case`."""
    if name in known:
        return name
    return other_case(name, known)


def did_you_mean(name: str, known: Iterable[str], *, cutoff: float = 0.6, end: str = "") -> str:
    """Return "did you mean 'x'?" followed by `end`, or an empty string if the name is known, or like none."""
    names = list(known)
    match = other_case(name, names) or closest_match(name, names, cutoff=cutoff)
    return "" if match in (None, name) else f"did you mean {match!r}?{end}"
