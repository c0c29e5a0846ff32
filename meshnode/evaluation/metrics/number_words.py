"""Reads English numbers in words: "forty-two", "a hundred and five", and the scale in "1.5 million"."""

from __future__ import annotations

import re

_SMALL = (
    "zero one two three four five six seven eight nine ten eleven twelve thirteen fourteen fifteen sixteen seventeen "
    "eighteen nineteen"
)
_TENS = "twenty thirty forty fifty sixty seventy eighty ninety"
_VALUES = {
    **{word: value for value, word in enumerate(_SMALL.split())},
    **{word: 10 * tens for tens, word in enumerate(_TENS.split(), 2)},
    "a": 1,
}
SCALES = {"hundred": 1e2, "thousand": 1e3, "million": 1e6, "billion": 1e9, "trillion": 1e12}
SCALE = rf"(?:{'|'.join(SCALES)})\b"

_DIGIT = rf"(?:{'|'.join(_SMALL.split()[:10])})\b"
_BELOW_100 = rf"(?:(?:{_TENS.replace(' ', '|')})(?:[ -]{_DIGIT})?|{_SMALL.replace(' ', '|')})\b"
_PART = r"(?:half|halves|(?:third|quarter|fourth|fifth|sixth|seventh|eighth|ninth|tenth|hundredth|thousandth)s?)\b"
#: Fractions and ordinals are matched too, so that "two thirds" is not read as 2, nor "twenty-first" as 20.
NUMBER_IN_WORDS = re.compile(
    rf"\b(?P<part>{_PART} (?:of )?)?(?P<sign>(?:minus|negative) )?"
    rf"(?P<words>(?:{_BELOW_100}|a(?= {SCALE}))(?:(?:[ -]{SCALE})+(?:,? (?:and )?{_BELOW_100})?)*)"
    rf"(?P<rest>(?:-(?:first|second)\b|[ -]{_PART}| and (?:a|{_DIGIT})[ -]{_PART}| point(?: {_DIGIT})+)(?: {SCALE})*)?",
    re.IGNORECASE | re.ASCII,
)


def value_of_words(found: re.Match[str]) -> float | None:
    """Return the value of a match of `NUMBER_IN_WORDS`, or None unless it is an integer."""
    if found["part"] or found["rest"]:
        return None
    terms: list[float] = []
    for word in re.findall(r"\w+", found["words"].lower()):
        if scale := SCALES.get(word):  # it multiplies the smaller terms before it
            terms = [*(one for one in terms if one >= scale), scale * sum(one for one in terms if one < scale)]
        else:
            terms.append(_VALUES.get(word, 0))
    return float(-sum(terms) if found["sign"] else sum(terms))
