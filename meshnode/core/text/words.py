"""Splits text of any script into words, for metrics, near-copies and the choice of demos.

Chinese, Japanese, Thai and other scripts have no spaces between words, and Korean attaches its particles. Without a
dictionary, each of their characters or syllables counts as a word. A run of katakana is one, as in Unicode's UAX #29.

Searches and states store their `Splitter`, because other words would give them other demos.
"""

from __future__ import annotations

import re
import unicodedata
from functools import cache
from typing import Any, Literal

#: 1 is that of search versions up to 7. It splits words at their marks, and takes a Thai sentence for a few words.
type Splitter = Literal[1, 2]

SPLITTER: Splitter = 2
FIRST_WORD = re.compile(r"[\u3040-\u9fff]|\w+")  # of splitter 1

_ASCII_WORD = re.compile(r"\w+", re.ASCII)
_KATAKANA = r"[\p{Katakana}\u30fc]"
_UNSPACED = r"[[\p{lb=SA}\p{lb=ID}\p{lb=CJ}\p{lb=AK}\p{Han}\p{Hiragana}\p{Katakana}\p{Hangul}]&&[\p{L}\p{Nl}]]"
#: A letter with the vowels that are written before or after it, its marks, and the consonants that are stacked below.
_SYLLABLE = rf"\p{{LOE}}?{_UNSPACED}(?:\p{{InSC=Invisible_Stacker}}\p{{L}}|[\p{{M}}\u0e30\u0e32\u0eb0\u0eb2])*"
_COMMON = r"[\u3041-\u3096\u4e00-\u9fff\uac00-\ud7a3]\p{M}*"  # a shortcut for the most frequent of those
_DIGIT_OR_INVISIBLE = r"[[\p{Nd}--[0-9]]\p{Cf}\p{VS}\u0640]"  # the last one stretches Arabic words
#: NFKC would turn these exponents, indices and fractions into plain digits.
_WITHOUT_SMALL_DIGITS = re.compile(r"[^\u00b2\u00b3\u00b9\u00bc-\u00be\u2070-\u209f\u2150-\u215f]+")


def split_words(text: str, *, with_symbols: bool = False) -> list[str]:
    """Return the words of a text from `plain_form`. with_symbols: punctuation and symbols are parts of words."""
    if text.isascii():
        return text.split() if with_symbols else _ASCII_WORD.findall(text)
    words: list[str] = _word(r"\S" if with_symbols else r"\w").findall(text)
    return words


def plain_form(text: str) -> str:
    """Unify the ways to encode one text: composed accents, no full-width forms, ASCII digits, no invisible marks."""
    if text.isascii():
        return text
    if not unicodedata.is_normalized("NFKC", text):
        text = _WITHOUT_SMALL_DIGITS.sub(lambda found: unicodedata.normalize("NFKC", found[0]), text)
    for character in _pattern(_DIGIT_OR_INVISIBLE).findall("".join(set(text))):
        text = text.replace(character, str(unicodedata.digit(character, "")))
    return text


def without_case(text: str) -> str:
    """Fold the letter case. Unicode leaves a combining dot on the Turkish capital I with a dot."""
    return text.casefold().replace("i\u0307", "i")


def word_set(text: str, splitter: Splitter) -> set[str]:
    """Return the distinct words of any text, without their letter case."""
    if splitter == 1:
        return set(FIRST_WORD.findall(text.casefold()))
    return set(split_words(without_case(plain_form(text))))


@cache
def _word(letter: str) -> Any:
    return _pattern(rf"{_COMMON}|[{letter}--{_UNSPACED}]+|{_KATAKANA}+|{_SYLLABLE}")


@cache
def _pattern(source: str) -> Any:
    import regex  # lazy: ASCII does not need it

    return regex.compile(source, regex.VERSION1)
