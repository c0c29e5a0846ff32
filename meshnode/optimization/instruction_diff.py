"""Compares a candidate's instructions with the original ones, word by word."""

from __future__ import annotations

import re
from collections.abc import Mapping
from difflib import SequenceMatcher
from functools import lru_cache
from typing import Literal, TypeAlias

import msgspec

from meshnode.optimization.search_space import Candidate, State

MAX_CHARS = 8000  # of each instruction; the comparison takes quadratic time

Change: TypeAlias = tuple[Literal["same", "removed", "added"], str]

_TOKEN = re.compile(r"\s*(?:[\u3040-\u9fff]|[^\W\u3040-\u9fff]+|\S)")  # Chinese and Japanese have no spaces


class InstructionDiff(msgspec.Struct, frozen=True):
    """The changes to one predictor's instructions, in order. predictor: empty if the program has only one."""

    predictor: str
    changes: tuple[Change, ...]


def diff_instructions(base: State, candidate: Candidate) -> list[InstructionDiff]:
    """Return how a candidate's instructions differ from the base's, or else from the program's own if those are known.

    Predictors whose instructions are the same are left out.
    """
    before = _by_predictor(base.get("instructions") or candidate.original_instructions)
    return [
        InstructionDiff(name, _changes(before.get(name, ""), text))
        for name, text in _by_predictor(candidate.state.get("instructions")).items()
        if text.strip() != before.get(name, "").strip()
    ]


def _by_predictor(given: object) -> dict[str, str]:
    named = given if isinstance(given, Mapping) else {"": given}
    return {str(name): text for name, text in named.items() if isinstance(text, str)}


@lru_cache(maxsize=32)  # every progress report asks again
def _changes(before: str, after: str) -> tuple[Change, ...]:
    old, new = _tokens(before), _tokens(after)
    changes: list[Change] = []
    for tag, old_start, old_end, new_start, new_end in SequenceMatcher(None, old, new).get_opcodes():
        changes.append(("same" if tag == "equal" else "removed", "".join(old[old_start:old_end])))
        changes.append(("added", "" if tag == "equal" else "".join(new[new_start:new_end])))
    changes = [change for change in changes if change[1]]
    return tuple((kind, text if at else text.lstrip()) for at, (kind, text) in enumerate(changes))


def _tokens(text: str) -> list[str]:
    """Split text into words, each with the space before it. The first gets one too, so that it can match any other."""
    tokens = _TOKEN.findall(f" {text.strip()[:MAX_CHARS]}")
    if len(text) > MAX_CHARS:
        tokens.append(" …")
    return tokens
