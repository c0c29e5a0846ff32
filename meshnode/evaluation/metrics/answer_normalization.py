"""Normalizes answers for comparison.

`words_of` applies SQuAD normalization (Rajpurkar 2016) to any script: no case, punctuation or English articles.
That was designed for names and phrases, so this version preserves:

    signs and decimal marks    "-5" is not "5", "1.5" not "15", "1/2" not "12"; "1,000" is "1000", and "2,5" is "2.5"
    operators                  "x+1" is not "x-1", "x<3" not "x>3", "C++" not "C#"
    a final article            "A" is a multiple-choice answer, and "vitamin A" not "vitamin"
    lone punctuation           "+" is not "-"

It also drops LaTeX markup. `are_equal` is stricter than the word-based metrics:
"5%" is not "5", "-x" not "x", and "x + y" not "x - y".
"""

from __future__ import annotations

import math
import re
import string
import unicodedata
from enum import Enum
from typing import Any

from meshnode.core.text.words import plain_form, split_words, without_case
from meshnode.evaluation.metrics.numerals import AMBIGUOUS, NUMERAL, plain_numeral, warn_of_reading

ARTICLES = ("a", "an", "the")  # only English ones: those of other languages are ordinary words in yet others
#: Dashes, the typographic apostrophe, and the Arabic separators in numbers and lists.
_TO_ASCII = {
    **dict.fromkeys((0x2212, *range(0x2010, 0x2015)), "-"),
    0x2019: "'",
    0x066A: "%",
    0x066B: ".",
    0x066C: "'",
    0x060C: ", ",
}
#: Full-width punctuation includes the space after it.
_WIDE_PUNCTUATION = re.compile(r"[\uff01\uff09\uff1b\uff1f]|\uff0c(?!\d{3})|\uff1a(?!\d\d)|(?=\uff08)")
_OTHER_SYMBOL = re.compile(r"[^\w\x00-\x7f]")
_MIDDLE_DOTS = "\u00b7\u30fb"  # they join the parts of a name
#: The digits, and the Latin, Greek and Cyrillic letters. Next to another script, a sign or a letter needs no space.
SPACED = r"\dA-Za-z\u00c0-\u00d6\u00d8-\u00f6\u00f8-\u052f\u1e00-\u1fff"
CURRENCY = r"[$£¥\u0e3f\u20a0-\u20c0]"
# Private-use characters protect the punctuation inside numbers while the rest is stripped.
_SIGN = re.compile(rf"-(?<![{SPACED})\]%.-]-)(?={CURRENCY}?\.?\d)")
_POINT = re.compile(r"\.(?<!\w\.)(?=\d)")
_WITHIN = re.compile(r"(?<=\d)[^\w\s](?=\d)")
_OPERATOR = re.compile(r"(?<=\w)\++|(?<=\b[a-z])#(?!\w)|(?:(?<=\b[a-z])|(?<=\b[a-z] ))[<>]=?(?= ?-?\d)")
_PROTECT = {mark: chr(0xE000 + offset) for offset, mark in enumerate(string.punctuation)}
_PROTECTED = re.compile("[\ue000-\ue01f]")
_RESTORE = str.maketrans({protected: mark for mark, protected in _PROTECT.items()})
#: A percent sign, the minus before a variable, bracket or root, and the minus of a grade such as "A-".
_UNARY = re.compile(
    r"(?<=\d) ?[%\u2030]|[%\u2030](?= ?-?\d)"
    r"|(?<![\w)\]-])(?<![\w)\]] )-(?=[a-z](?![a-z])|[(\\\u221a\u221e\u03b1-\u03c9])"
    r"|(?<=\b[a-z])-(?=[*.]*$)"
)
_BINARY = re.compile(r"(?:(?<=(?<![a-z])[a-z])|(?<=[\d)])) ?([-+*/^=<>]) ?(?=[a-z](?![a-z])|[\d(])")
_PUNCTUATION = re.compile(f"[{re.escape(string.punctuation)}]+")
_DIGIT = re.compile(r"\d")


def plain_text(text: str) -> str:
    """Unify the forms of letters, digits and punctuation."""
    if text.isascii():
        return text
    return plain_form(_WIDE_PUNCTUATION.sub(r"\g<0> ", text)).translate(_TO_ASCII)


def words_of(one: str, other: str, articles: tuple[str, ...] = ARTICLES) -> tuple[list[str], list[str]]:
    """Return the normalized words of two strings, skipping any step that would leave one of them without any."""
    texts = _with_common_numerals(_plain(one), _plain(other))
    if "\u0131" in one + other and "I" in one + other:  # Turkish has that as the capital of its dotless letter
        texts = [text.replace("\u0131", "i") for text in texts]
    words = [split_words(_without_punctuation(text), with_symbols=True) for text in texts]
    if any(text.strip() and not own for text, own in zip(texts, words, strict=True)):
        return texts[0].split(), texts[1].split()
    first, second = ([word for word in own[:-1] if word not in articles] + own[-1:] for own in words)
    return first, second


def _plain(text: str) -> str:
    return without_case(without_latex(plain_text(text)))


def _with_common_numerals(one: str, other: str) -> list[str]:
    """Give one spelling to the numbers that both strings have with different separators."""
    in_one = set(NUMERAL.findall(one))
    in_other = set(NUMERAL.findall(other)) if in_one else set()
    common = _readings(in_one - in_other) & _readings(in_other - in_one)
    if not common:
        return [one, other]

    def respelled(found: re.Match[str]) -> str:
        numeral = found[0]
        reading = min(_readings({numeral}) & common, default=numeral)
        if AMBIGUOUS.fullmatch(numeral) and reading not in (numeral, plain_numeral(numeral, ".")):
            warn_of_reading(numeral, reading)
        return reading

    return [NUMERAL.sub(respelled, text) for text in (one, other)]


def _readings(numerals: set[str]) -> set[str]:
    return {plain_numeral(numeral, mark) for numeral in numerals for mark in ".,"}


def _have_same_operators(one: str, other: str) -> bool:
    """Compare the signs that normalization drops. A binary one may be missing, as in "N/A" and "NA"."""
    texts = _plain(one), _plain(other)
    unary = [[mark.strip() for mark in _UNARY.findall(text)] for text in texts]
    binary = [_BINARY.findall(text) for text in texts]
    return unary[0] == unary[1] and (binary[0] == binary[1] or not all(binary))


def _without_punctuation(text: str) -> str:
    if any(mark in text for mark in "+#<>"):  # the pattern is slow
        text = _OPERATOR.sub(lambda found: "".join(_PROTECT[mark] for mark in found[0]), text)
    if _DIGIT.search(text):
        text = _SIGN.sub(_PROTECT["-"], _POINT.sub("0" + _PROTECT["."], text))
        text = _WITHIN.sub(lambda found: _PROTECT.get(found[0], found[0]), text)
    if not text.isascii():
        text = _OTHER_SYMBOL.sub(_space_for_punctuation, text)
    text = _PUNCTUATION.sub("", text)
    return text if text.isascii() else _PROTECTED.sub(lambda found: found[0].translate(_RESTORE), text)


def _space_for_punctuation(found: re.Match[str]) -> str:
    if found[0] in _MIDDLE_DOTS:
        return ""
    return " " if unicodedata.category(found[0]).startswith("P") else found[0]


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
        first, second = words_of(one, other)
        return first == second and (one == other or _have_same_operators(one, other))
    if isinstance(one, list | tuple | dict) or isinstance(other, list | tuple | dict):
        return bool(one == other)
    first_number, second_number = _plain_number(one), _plain_number(other)
    if first_number is not None and second_number is not None and are_close(first_number, second_number):
        return True
    return are_equal(text_of(one), text_of(other))


def are_close(one: float, other: float) -> bool:
    """Compare numbers. Integers may be long ids, so only fractions get a tolerance for rounding."""
    if one % 1 == 0 and other % 1 == 0:
        return one == other
    return math.isclose(one, other, rel_tol=1e-9)


def _plain_number(value: Any) -> float | None:
    """Parse a number or a purely numeric string, or return None."""
    if isinstance(value, bool) or value is None:
        return None
    if isinstance(value, int | float):
        return value
    for kind in (int, float):
        try:
            return kind(plain_text(text_of(value)))
        except ValueError, TypeError:  # the view of a date is a string that `int` takes for a date
            continue
    return None
