"""Extracts the final number or multiple-choice letter from a chat model's response, with its Markdown and LaTeX.

The patterns with phrases stay strings, which `re` compiles on first use: all of them would delay each start by 0.1 s.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Callable
from typing import Any

from meshnode.evaluation.metrics.answer_normalization import CURRENCY, SPACED, plain_text, text_of, without_latex
from meshnode.evaluation.metrics.numerals import NUMERAL, plain_numeral
from meshnode.evaluation.metrics.phrases import (
    AND_OR,
    ANSWER,
    BARE_ANSWER,
    BECAUSE,
    BEFORE_NO_SIGN,
    CHOOSE,
    CORRECT,
    IS,
    MINUS,
    NONE,
    NOT,
    NUMBER_AND,
    OPTION,
    SCALE,
    SCALES,
    THE,
    THEREFORE,
    WRONG,
)

CUT_OFF = "\ufffc"  # stands for the answer of a response that ends in its reasoning; not even an empty label matches it

_REASONING_END = re.compile(r"</(?:think|thinking|reasoning)>", re.IGNORECASE)
_REASONING_START = re.compile(r"\s*<(?:think|thinking|reasoning)>", re.IGNORECASE)
_TAGGED = re.compile(r"<answer>((?:(?!<answer>).)*?)</answer>", re.IGNORECASE | re.DOTALL)
_BOX = re.compile(r"\\(?:boxed|fbox)\s*\{((?:[^{}]|\{(?:[^{}]|\{[^{}]*\})*\})*)\}")


def final_text(value: Any) -> Any:
    """Drop a response's reasoning block, and keep only its last <answer> element if it has one."""
    if not isinstance(value, str) or "<" not in value:
        return value
    text = _REASONING_END.split(value)[-1]
    if _REASONING_START.match(text):
        return CUT_OFF
    return tagged[-1] if (tagged := _TAGGED.findall(text)) else text


def conclusion(value: Any) -> str:
    """Return the content of the last LaTeX box, or else the whole final text, without LaTeX markup."""
    text = plain_text(final_text(text_of(value)))
    boxes = [box for box in _BOX.findall(text) if box.strip()]
    return re.sub(r"^\s*-\s+", "-", without_latex(boxes[-1])) if boxes else without_latex(text)


# Numbers.

_NUMBER = re.compile(
    rf"(?<![A-Za-z\d_./^])(?P<sign>[-+]?)(?:{CURRENCY}\s?)?"
    r"(?:(?P<whole>\d+) (?=\d{1,2}/\d))?(?P<digits>\d[\d.,]*\d|\d|\.\d+)"
    r"(?:[eE](?P<power>[-+]?\d{1,3})(?!\d))?(?:\s?/\s?(?P<under>\d+(?:\.\d+)?))?"
)
#: Markers that precede the result. GSM8K's `####` is one only before a number, unlike a Markdown heading.
_RESULT = (
    rf"(?<!#)####(?=(?:[-+*\s]|{CURRENCY})*\.?\d)(?!\s*\d+[.):] +[^\W\d])"
    rf"|(?:{ANSWER}(?: ?{CORRECT})?[*\"]* ?(?:{IS}|[:=])|{BARE_ANSWER}(?! ?{IS}))(?!\W*{NOT})"
)
_CALCULATION = re.compile(r"(?:[-+*/\u00d7\u00f7x ()$%.,\d])*=(?=[ $*]*-?\.?\d)")
#: Numbers that are not the result: a rejected one, and those of a remark in brackets that ends the response.
_ASIDE = rf", ?{NOT} ?{CURRENCY}?-?\d[\d.,]*|(?<=[^\s=]) \([^()]*(?:[^\W\d]{{3}}|[\u0900-\ud7af])[^()]*\)\W*$"
_BOLD_NUMBER = re.compile(rf"\*\*((?:-|{CURRENCY})*\d[\d.,/]*%?(?: ?[^\s\d*]+){{0,2}}+)\*\*")
_SENTENCE_END = re.compile(r"[\n\u3002\u0964]|[.!?]\**\s")
#: A fraction with a sum in it, whose parts must not be read as its value.
_COMPOUND_FRACTION = re.compile(r"\([^()]+[-+][^()]+\)/(?:\([^()]*\)|[\d.]+)|(?<![\d.])[\d.]+/\([^()]+[-+][^()]+\)")
_VULGAR_FRACTION = re.compile("[\u00bc-\u00be\u2150-\u215e]")
_DECIMAL = r"\d+(?:\.\d+)?"
_FACTOR = rf"(?<![\d.])(?:({_DECIMAL}) ?)?"
#: Closed forms, evaluated in this order, so that the root of 2 is not read as 2.
_CLOSED_FORMS: tuple[tuple[re.Pattern[str], Callable[[re.Match[str]], float]], ...] = (
    (
        re.compile(rf"(?<![\w.])({_DECIMAL}) ?[\u00d7x*\u00b7] ?10\^\{{?([-+]?\d+)\}}?"),
        lambda found: float(f"{found[1]}e{found[2]}"),
    ),
    (
        re.compile(rf"(?<![\w.])({_DECIMAL})\^\{{?(-?\d+)\}}?"),
        lambda found: math.pow(float(found[1]), float(found[2])),
    ),
    (
        re.compile(rf"{_FACTOR}(?:\\sqrt|\u221a) ?[{{(]?({_DECIMAL})[}})]?"),
        lambda found: float(found[1] or 1) * math.sqrt(float(found[2])),
    ),
    (re.compile(rf"{_FACTOR}(?:\\pi\b|\u03c0)"), lambda found: float(found[1] or 1) * math.pi),
)
_CLOSED_FORM_MARK = re.compile(r"[\\^\u221a\u03c0]")
_HAS_SCALE = rf"\d[-*$ ]*{SCALE}"
_SCALED = (
    rf"{_NUMBER.pattern}(?P<markup>[*$]*)"
    rf"(?P<scales>(?:[ -]*{SCALE}(?: ?{_DECIMAL}(?= ?{SCALE})|\d{{3,}}| (?>{_DECIMAL})(?![.:/]\d))?)+)"
)
_JOINED = rf"({SCALE}) {NUMBER_AND} ?(?=({_DECIMAL}(?: ?{SCALE})*))"
#: The word for a sign, with the markup after it. After a number, it is a subtraction.
_NEGATIVE = rf"(?:\d|{BEFORE_NO_SIGN})[ -]?{MINUS}|{MINUS} ?(\**)(?={CURRENCY}?\.?\d)"
_SCALE_OR_NUMBER = "|".join([*(f"({words})" for words in SCALES.values()), _DECIMAL])


def number_of(value: Any, decimal_mark: str = ".") -> float | None:
    """Extract a number: the boxed one, the first after "answer is" or `####`, a final bold one, the last, or None.

    decimal_mark: applies to an ambiguous number.
    """
    if isinstance(value, bool) or value is None:
        return None
    if isinstance(value, int | float):
        return float(value) if math.isfinite(value) else None
    text = NUMERAL.sub(lambda found: plain_numeral(found[0], decimal_mark), conclusion(value))
    found = _final_number(_evaluated(_COMPOUND_FRACTION.sub(" ", text)))
    return None if found is None else number_of(_value_of(found))


def _final_number(text: str) -> re.Match[str] | None:
    start = max((mark.end() for mark in re.finditer(_RESULT, text)), default=None)
    if start is not None and (found := _NUMBER.search(text[start:])):
        while calculation := _CALCULATION.match(found.string, found.end()):  # "the answer is 3 + 4 = 7"
            if (result := _NUMBER.search(found.string, calculation.end())) is None:
                break
            found = result
        return found
    last_sentence = _SENTENCE_END.split(text.strip().rstrip("\u3002\u0964"))[-1]
    if len(bold := _BOLD_NUMBER.findall(last_sentence)) == 1 and "=" not in last_sentence.rpartition("**")[2]:
        text = bold[0]
    numbers = list(_NUMBER.finditer(re.sub(_ASIDE, "", text))) or list(_NUMBER.finditer(text))
    return numbers[-1] if numbers else None


def _evaluated(text: str) -> str:
    """Replace powers, roots, multiples of pi and numbers such as "1.5 million" or "minus 5" by their values."""
    if re.search(MINUS, text):
        text = re.sub(_NEGATIVE, lambda found: found[0] if found[1] is None else f"{found[1]}-", text)
    text = _VULGAR_FRACTION.sub(lambda found: " " + unicodedata.normalize("NFKC", found[0]), text)
    text = text.replace("\u2044", "/")
    if re.search(_HAS_SCALE, text):  # the whole pattern is slow, and few responses need it
        text = re.sub(_SCALED, _without_scales, re.sub(_JOINED, _without_and, text))
    if _CLOSED_FORM_MARK.search(text):
        for pattern, value_of in _CLOSED_FORMS:
            try:
                text = pattern.sub(lambda found, value_of=value_of: repr(value_of(found)), text)  # type: ignore[misc]  # binds the loop variable
            except OverflowError, ValueError:
                return ""
    return re.sub(r"\^\{[^{}]*\}", "", text)  # the exponent of a unit


def _without_and(found: re.Match[str]) -> str:
    """Join a smaller part to the scale before it. A larger one is another number, as in a range."""
    return f"{found[1]} " if (number_of(found[2]) or 0) < (number_of(f"1 {found[1]}") or 0) else found[0]


def _without_scales(found: re.Match[str]) -> str:
    terms = [abs(_value_of(found))]
    for part in re.finditer(_SCALE_OR_NUMBER, found["scales"]):
        if part.lastindex is None:
            terms.append(float(part[0]))
        else:  # a scale multiplies the smaller terms before it, and at least the last
            scale = list(SCALES)[part.lastindex - 1]
            term = terms.pop()
            while terms and terms[-1] < scale:
                term += terms.pop()
            terms.append(term * scale)
    return f"{found['sign']}{sum(terms):.15g}{found['markup']} "


def _value_of(found: re.Match[str]) -> float:
    try:
        number = float(f"{found['digits']}e{found['power'] or 0}")
    except ValueError:  # a list such as 1.5,2.5,3
        return math.nan
    number = float(found["whole"] or 0) + number / (float(found["under"] or 1) or math.nan)
    return -number if found["sign"] == "-" else number


# Multiple choice. An option's letter is Latin, Greek or Cyrillic; any other counts only if it stands alone.

_UPPER = r"[A-Z\u0391-\u03a9\u0410-\u042f]"
_LOWER = r"[a-z\u00e0-\u00ff\u03b1-\u03c9\u0430-\u044f]"
_ALONE = re.compile(r"[\W_]*([^\W_])[\W_]*")
_KIND = rf"(?:(?:{THE})?(?:{OPTION}|{ANSWER}) ?|l[ae] )"
_OPEN = r"[*_$(\[{\"'`\u00ab\u201c\u300c]{0,8}"
_CLOSE = r"[*_$)\]}\"'`\u00bb\u201d\u300d]*"
_START = rf"(?<![{SPACED}])(?<![{SPACED}]')"
_END = rf"(?![{SPACED}]|'(?!d[iu\u0131\u00fc]r))"  # but for the Turkish "B'dir", an apostrophe continues a word
#: A capital that is not a pronoun or an article, such as the "I" of "I think".
_CAPITAL = rf"(?![IO\u042f] {_LOWER}){_UPPER}{_END}"
_RULED_OUT = (
    rf"{NOT} *(?:be )?{_KIND}?{_OPEN}{_CAPITAL}{_CLOSE}"
    rf"|{_START}{_UPPER}{_CLOSE}{_END} ?(?:{IS} ?)?{WRONG}"
)
_CONJUNCTION = rf"{AND_OR}(?i: also| maybe| possibly| perhaps)? ?"
_SEPARATOR = rf"(?:,? ?\(?{_CONJUNCTION}| ?[,;/&+|\u3001] *){_KIND}?{_OPEN}"
#: An option's text. A verb would make it a remark about that option.
_OPTION_TEXT = rf"(?:(?!{IS}|(?:are|was|does|has)\b)\w{{2,}}\b ?){{1,4}}"
_WITH_TEXT = rf"{_UPPER}(?:[).]\** {_OPTION_TEXT}|\** \({_OPTION_TEXT}\))"
#: A list ends its clause, unlike the letters in "B, T cells", "B, E. coli" and "B; A, C and D are wrong".
_LIST_END = (
    rf"(?!{_SEPARATOR}(?!I){_UPPER}{_END})(?= ?(?:[,;:!?\n\u3002\u0964]|$)|\.(?!\w| {_LOWER})| [-(]"
    rf"| ?(?:{BECAUSE}|है|(?:{IS} ?|are )?(?:both |all |the |都)?(?:{CORRECT}|true|valid)))"
)
_LIST = (
    rf"{_START}(?:{_UPPER}(?:(?:{_CLOSE}{_SEPARATOR}| |\) ?\(){_UPPER}){{1,25}}"
    rf"|{_LOWER}(?:{_CLOSE}{_SEPARATOR}{_LOWER}){{1,25}}"
    rf"|{_WITH_TEXT}(?:{_CLOSE}{_SEPARATOR}{_WITH_TEXT}){{1,25}}){_CLOSE}{_LIST_END}"
    rf"|{_START}{_UPPER}{_CLOSE}(?: or |/){_OPEN}(?![AI]){_UPPER}{_CLOSE}[ .]"
)
_LETTER = re.compile(f"{_UPPER}|{_LOWER}")
STATEMENT = rf"(?:{ANSWER}|{CORRECT} ?{OPTION}|{OPTION}(?= ?{CORRECT}))(?: ?{CORRECT})?[*_\"]*(?:\s*(?:{IS}|-))?"
#: An explicit answer. It has no letter if it rejects all options.
_STATED = (
    rf"{STATEMENT}[\s:=*]*{_KIND}?{_OPEN}"
    rf"(?:{NONE}|({_CAPITAL}|[^\W\d_](?<!\w\w)(?=[)\]*$]|\s*(?:[,!\n\u3002]|\.(?!\w)|$))))"
)
_CHOSEN = (
    rf"{_START}{_OPEN}({_UPPER}){_CLOSE}{_END} ?(?:{IS} ?(?:{THE})?)?(?:{CORRECT}|{ANSWER})",
    rf"{CHOOSE}[\s:=]*{_KIND}?{_OPEN}({_CAPITAL})",
    # The letter comes first, and the explanation may name other options. A list of all options is no choice.
    rf"^[*(]*({_UPPER})(?:[).]|\**\n)(?!(?s:.*)(?:\s[*(]*{_UPPER}\)|\n[*(]*{_UPPER}\.))",
    rf"{OPTION}(?:\s*{IS})?[\s:=]*{_OPEN}({_CAPITAL})",
    rf"{THEREFORE},? *{_OPEN}({_UPPER}){_CLOSE}[.!\u3002]?$",
    rf"^\W*({_UPPER})(?:\s*[).:\]*]|\s+-\s|\s*\n)",
    r"^\W*([^\W\d_])(?:\)|\. )",
    rf"(?:^|\s)[(\[*$]+({_UPPER})[)\]*$]+",
)
#: "I think it is B, because …": a lone capital, unless it opens a sentence as a word, like "A cat" or "Y luego".
_LONE_CAPITAL = (
    rf"(?:^|[.!?:\n])[^\w~]{{0,8}}[AEOY\u0410\u0412\u0418\u041a\u041e\u0421\u0423] \w|{_START}(?!I)({_CAPITAL})"
)


def choice_of(value: Any) -> str | None:
    """Extract the chosen letter (in upper case) or digit, or return None. Several letters are no choice."""
    text = conclusion(value).strip()
    if alone := _ALONE.fullmatch(text):
        return alone[1].upper()
    text = re.sub(_RULED_OUT, "~", text)
    for pattern in (_STATED, *_CHOSEN):
        if found := list(re.finditer(pattern, text)):
            return _single_letter(found[-1])
    if re.fullmatch(r"\W*A \w{1,4} [B-Z]\W*", text):  # "A or B" in any language, whose "A" looks like an article
        return None
    found = [one for one in re.finditer(_LONE_CAPITAL, text) if one[1]]
    return _single_letter(found[-1]) if len({one[1] for one in found}) == 1 else None


def _single_letter(found: re.Match[str]) -> str | None:
    """Return a match's letter, unless it is in a list of different options, such as "A, B" or "(A) or (C)"."""
    for listed in re.finditer(_LIST, found.string):
        if listed.start() <= found.start(1) < listed.end() and set(_LETTER.findall(listed[0])) != {found[1]}:
            return None
    return found[1].upper() if found[1] else None
