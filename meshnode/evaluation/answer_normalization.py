"""Normalizes answers for comparison.

`same_form` applies SQuAD normalization (Rajpurkar 2016): lower case, without punctuation, articles or extra whitespace.
That was designed for names and phrases, so this version preserves:

    signs and decimal points   "-5" is not "5", "1.5" not "15", "1/2" not "12"; "1,000" is "1000"
    a lone article             "A" is a multiple-choice answer
    lone punctuation           "+" is not "-"

`number_of` and `choice_of` extract the final result from a long answer.
"""

from __future__ import annotations

import math
import re
import string
import unicodedata
from collections.abc import Sequence
from typing import Any

_ARTICLES = re.compile(r"\b(a|an|the)\b")
#: Maps the Unicode minus and full-width forms to ASCII.
_PLAIN = {0x2212: "-", 0x3000: " ", **{0xFF01 + place: chr(0x21 + place) for place in range(94)}}
_THOUSANDS = re.compile(r"(?<![\d.,])(\d{1,3}(?:,\d{3})+)(?![\d,])")
# Private-use characters protect the punctuation inside numbers while the rest is stripped.
_SIGN = re.compile(r"(?<![\w)\]%.-])-(?=[$€£¥]?\.?\d)")
_POINT = re.compile(r"(?<!\w)\.(?=\d)")
_WITHIN = re.compile(r"(?<=\d)[^\w\s](?=\d)")
_PROTECT = {mark: chr(0xE000 + place) for place, mark in enumerate(string.punctuation)}
_RESTORE = str.maketrans({kept: mark for mark, kept in _PROTECT.items()})
_PUNCTUATION = str.maketrans("", "", string.punctuation)


def normalize(text: str) -> str:
    """Plain SQuAD normalisation after Unicode decomposition, for users' metrics. It drops signs: "-5" becomes "5"."""
    text = unicodedata.normalize("NFD", text).lower().translate(_PUNCTUATION)
    return " ".join(_ARTICLES.sub(" ", text).split())


def same_form(*texts: str) -> list[str]:
    """Normalize strings together, skipping any step that would make one of them empty."""
    plain = [unicodedata.normalize("NFD", text.translate(_PLAIN)).lower() for text in texts]
    bare = [_without_punctuation(text) for text in plain]
    if any(not one and text.strip() for one, text in zip(bare, plain, strict=True)):
        return [" ".join(text.split()) for text in plain]
    short = [" ".join(_ARTICLES.sub(" ", one).split()) for one in bare]
    return bare if any(not one and text for one, text in zip(short, bare, strict=True)) else short


def _without_punctuation(text: str) -> str:
    if any(letter.isdigit() for letter in text):
        text = _THOUSANDS.sub(lambda found: found[0].replace(",", ""), text)
        text = _SIGN.sub(_PROTECT["-"], _POINT.sub("0" + _PROTECT["."], text))
        text = _WITHIN.sub(lambda found: _PROTECT.get(found[0], found[0]), text)
    return " ".join(text.translate(_PUNCTUATION).translate(_RESTORE).split())


_NUMBER = re.compile(
    r"(?<![\w.,/])(?P<sign>[-+]?)\s?[$€£¥]?\s?"
    r"(?P<digits>\d{1,3}(?:[ \u2019'\u00a0\u202f]\d{3})+(?:[.,]\d+)?(?!\d)|\d[\d.,]*\d|\d|\.\d+)"
    r"(?:e(?P<power>[-+]?\d+))?(?:\s?/\s?(?P<under>\d+))?",
    re.IGNORECASE,
)
#: Markers that precede the result in a chain-of-thought answer.
_RESULT = re.compile(
    r"####|\\boxed\{|\b(?:final )?answer(?: is|:|\s*=)|\b(?:antwort|ergebnis)(?: ist|:)|\br[ée]ponse(?: est|\s*:)",
    re.IGNORECASE,
)


def number_of(value: Any) -> float | None:
    """Extract a number: the first after "answer is", `####` or `\\boxed{`, otherwise the last, or None."""
    if isinstance(value, bool) or value is None:
        return None
    if isinstance(value, int | float):
        return float(value)
    text = str(value).translate(_PLAIN)
    marks = list(_RESULT.finditer(text))
    found = list(_NUMBER.finditer(text, marks[-1].end())) if marks else []
    if found:
        return _float_of(found[0])
    found = list(_NUMBER.finditer(text))
    return _float_of(found[-1]) if found else None


def _float_of(found: re.Match[str]) -> float:
    digits = re.sub(r"[ \u2019'\u00a0\u202f]", "", found["digits"])
    comma, point = digits.rfind(","), digits.rfind(".")
    if comma > point >= 0 or digits.count(".") > 1:  # 1.234,5 and 1.234.567
        digits = digits.replace(".", "").replace(",", ".")
    elif point < 0 and digits.count(",") == 1 and not re.fullmatch(r"[1-9]\d{0,2},\d{3}", digits):  # 0,5
        digits = digits.replace(",", ".")
    number = float(digits.replace(",", "")) * 10.0 ** int(found["power"] or 0)
    under = float(found["under"] or 1)
    return (-number if found["sign"] == "-" else number) / (under or math.nan)


_ALONE = re.compile(r"\W*([A-Za-z]|\d)\W*")
_CHOSEN = (
    re.compile(r"\\boxed\{\W*(?:\\text\{)?\W*([A-Z])\b"),
    re.compile(
        r"(?i:\b(?:answer|option|choice|antwort|r[ée]ponse)\b(?:\s+(?:is|ist|est))?)[\s:=*(\[\"'`]*([A-Z])(?![\w'\u2019])"
    ),
    re.compile(r"^\W*([A-Z])(?:\s*[).:\]*]|\s+[-\u2013\u2014]\s|\s*\n)"),
    re.compile(r"(?:^|\s)[(\[*]+([A-Z])[)\]*]+"),
)


def choice_of(value: Any) -> str | None:
    """Extract a multiple-choice letter (in upper case) or digit, or return None."""
    text = str(value).translate(_PLAIN).strip()
    if alone := _ALONE.fullmatch(text):
        return alone[1].upper()
    for pattern in _CHOSEN:
        if found := pattern.findall(text):
            return str(found[-1])
    # "I think it is B, because …": a lone capital that is not an English word.
    letters = set(re.findall(r"(?<![\w'\u2019])([B-HJ-Z])(?![\w'\u2019])", text))
    return letters.pop() if len(letters) == 1 else None


def text_of(value: Any) -> str:
    """Convert a value to a string. None, as from a model's refusal, becomes empty."""
    return value if isinstance(value, str) else "" if value is None else str(value)


def are_equal(one: Any, other: Any) -> bool:
    """Return whether two answers are equivalent. A number equals its string form."""
    if isinstance(one, str) and isinstance(other, str):
        first, second = same_form(one, other)
        return first == second
    if isinstance(one, list | tuple | dict) or isinstance(other, list | tuple | dict):
        return bool(one == other)
    first_number, second_number = _plain_number(one), _plain_number(other)
    if first_number is not None and second_number is not None:
        # Integers may be long ids, so compare them exactly; floats get a rounding tolerance.
        return first_number == second_number or (
            float in (type(first_number), type(second_number))
            and math.isclose(first_number, second_number, rel_tol=1e-9)
        )
    return are_equal(text_of(one), text_of(other))


def _plain_number(value: Any) -> float | None:
    """Parse a number or a purely numeric string, or return None."""
    if isinstance(value, bool) or value is None:
        return None
    if isinstance(value, int | float):
        return value
    text = _THOUSANDS.sub(lambda found: found[0].replace(",", ""), text_of(value).translate(_PLAIN))
    for kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            continue
    return None


def words_of(*texts: str) -> list[Sequence[str]]:
    """Return the normalized words of each string."""
    return [text.split() for text in same_form(*texts)]
