"""Normalizes answers for comparison.

`normalize_together` applies SQuAD normalization (Rajpurkar 2016): lower case, without punctuation, articles or extra
whitespace.
That was designed for names and phrases, so this version preserves:

    signs and decimal points   "-5" is not "5", "1.5" not "15", "1/2" not "12"; "1,000" is "1000"
    operators                  "x+1" is not "x-1", "x<3" not "x>3", "C++" not "C#"
    a lone article             "A" is a multiple-choice answer
    lone punctuation           "+" is not "-"

It also drops the punctuation of other scripts, and LaTeX markup. `are_equal` is stricter than the word-based metrics:
"5%" is not "5", "-x" not "x", and "x + y" not "x - y".
"""

from __future__ import annotations

import math
import re
import string
import unicodedata
from collections.abc import Sequence
from enum import Enum
from typing import Any

_ARTICLES = re.compile(r"\b(a|an|the)\b")
#: Maps dashes, the typographic apostrophe and full-width forms to ASCII, and drops zero-width characters.
PLAIN = {
    **dict.fromkeys((0x2212, *range(0x2010, 0x2015)), "-"),
    **dict.fromkeys((0x200B, 0x2060, 0xFEFF), ""),
    **{0xFF01 + offset: chr(0x21 + offset) for offset in range(94)},
    0x2019: "'",
    0x3000: " ",
}
_THOUSANDS = re.compile(r"(?<![\d.,])(\d{1,3}(?:,\d{3})+)(?![\d,])")
# Private-use characters protect the punctuation inside numbers while the rest is stripped.
_SIGN = re.compile(r"(?<![\w)\]%.-])-(?=[$€£¥]?\.?\d)")
_POINT = re.compile(r"(?<!\w)\.(?=\d)")
_WITHIN = re.compile(r"(?<=\d)[^\w\s](?=\d)")
_OPERATOR = re.compile(r"(?<=\w)\++|(?<=\b[a-z])#(?!\w)|(?:(?<=\b[a-z])|(?<=\b[a-z] ))[<>]=?(?= ?-?\d)")
_PROTECT = {mark: chr(0xE000 + offset) for offset, mark in enumerate(string.punctuation)}
_RESTORE = str.maketrans({protected: mark for mark, protected in _PROTECT.items()})
#: A percent sign, the minus before a variable, bracket or root, and the minus of a grade such as "A-".
_UNARY = re.compile(
    r"(?<=\d) ?[%\u2030]|(?<![\w)\]-])(?<![\w)\]] )-(?=[a-z](?![a-z])|[(\\\u221a\u221e\u03b1-\u03c9])"
    r"|(?<=\b[a-z])-(?=[*.]*$)"
)
_BINARY = re.compile(r"(?:(?<=(?<![a-z])[a-z])|(?<=[\d)])) ?([-+*/^=<>]) ?(?=[a-z](?![a-z])|[\d(])")
_PUNCTUATION = str.maketrans("", "", string.punctuation)


def normalize_together(*texts: str) -> list[str]:
    """Normalize strings together, skipping any step that would make one of them empty."""
    plain = [_plain(text) for text in texts]
    bare = [_without_punctuation(text) for text in plain]
    if any(not one and text.strip() for one, text in zip(bare, plain, strict=True)):
        return [" ".join(text.split()) for text in plain]
    short = [" ".join(_ARTICLES.sub(" ", one).split()) for one in bare]
    return bare if any(not one and text for one, text in zip(short, bare, strict=True)) else short


def _plain(text: str) -> str:
    return unicodedata.normalize("NFD", without_latex(text.translate(PLAIN))).lower()


def _have_same_operators(one: str, other: str) -> bool:
    """Compare the signs that normalization drops. A binary one may be missing, as in "N/A" and "NA"."""
    texts = _plain(one), _plain(other)
    unary = [[mark.strip() for mark in _UNARY.findall(text)] for text in texts]
    binary = [_BINARY.findall(text) for text in texts]
    return unary[0] == unary[1] and (binary[0] == binary[1] or not all(binary))


def _without_punctuation(text: str) -> str:
    text = _OPERATOR.sub(lambda found: "".join(_PROTECT[mark] for mark in found[0]), text)
    if any(letter.isdigit() for letter in text):
        text = _THOUSANDS.sub(lambda found: found[0].replace(",", ""), text)
        text = _SIGN.sub(_PROTECT["-"], _POINT.sub("0" + _PROTECT["."], text))
        text = _WITHIN.sub(lambda found: _PROTECT.get(found[0], found[0]), text)
    if not text.isascii():
        text = "".join(letter for letter in text if not unicodedata.category(letter).startswith("P"))
    return " ".join(text.translate(_PUNCTUATION).translate(_RESTORE).split())


_LATEX_TEXT = re.compile(r"\\(?:text(?:bf|it|rm)?|math(?:bf|rm|it)|mbox|boxed|fbox)\s*\{([^{}]*)\}")
_ARGUMENT = r"\s*(?:\{((?:[^{}]|\{[^{}]*\})*)\}|(\d))"
_FRACTION = re.compile(rf"(\d ?)?\\[dtc]?frac{_ARGUMENT}{_ARGUMENT}")
_LATEX_SYMBOLS = {
    "{,}": ",", ",\\!": ",", "\\!": "", "\\,": " ", "\\;": " ", "\\ ": " ", "\\$": "$", "\\%": "%", "\\left": "",
    "\\right": "", "\\times": "\u00d7", "\\cdot": "\u00b7", "^{\\circ}": "°", "^\\circ": "°",
    "\\(": "", "\\)": "", "\\[": "", "\\]": "",
}  # fmt: skip
_LATEX_SYMBOL = re.compile(
    "|".join(re.escape(symbol) + ("(?![a-z])" if symbol[-1].isalpha() else "") for symbol in _LATEX_SYMBOLS)
)


def without_latex(text: str) -> str:
    """Rewrite common LaTeX as plain text: fractions, separators, boxes and fonts."""
    if "\\" not in text and "{,}" not in text:
        return text
    text = _LATEX_SYMBOL.sub(lambda found: _LATEX_SYMBOLS[found[0]], text)
    text = _FRACTION.sub(_plain_fraction, text)
    return _LATEX_TEXT.sub(r"\1", _LATEX_TEXT.sub(r"\1", text))  # a font inside a box


def _plain_fraction(found: re.Match[str]) -> str:
    whole, over, under = found[1], (found[2] or found[3] or "").strip(), (found[4] or found[5] or "").strip()
    over, under = (f"({part})" if "+" in part[1:] or "-" in part[1:] else part for part in (over, under))
    if under.startswith("-"):
        over, under = f"-{over}".removeprefix("--"), under[1:]
    return f"{whole.strip() + ' ' if whole else ''}{over}/{under}"


def text_of(value: Any) -> str:
    """Convert a value to a string. None, as from a model's refusal, becomes empty."""
    if isinstance(value, Enum):
        value = value.value
    if isinstance(value, str):
        return value
    return "" if value is None else str(value)


def are_equal(one: Any, other: Any) -> bool:
    """Return whether two answers are equivalent. A number equals its string form."""
    if isinstance(one, str) and isinstance(other, str):
        first, second = normalize_together(one, other)
        return first == second and (one == other or _have_same_operators(one, other))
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
    text = _THOUSANDS.sub(lambda found: found[0].replace(",", ""), text_of(value).translate(PLAIN))
    for kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            continue
    return None


def words_of(*texts: str) -> list[Sequence[str]]:
    """Return the normalized words of each string."""
    return [text.split() for text in normalize_together(*texts)]
