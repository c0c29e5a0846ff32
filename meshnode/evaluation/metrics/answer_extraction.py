"""Extracts the final number or multiple-choice letter from a chat model's response, with its Markdown and LaTeX."""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Callable
from typing import Any

from meshnode.evaluation.metrics.answer_normalization import PLAIN, without_latex
from meshnode.evaluation.metrics.number_words import NUMBER_IN_WORDS, SCALE, SCALES, value_of_words

_REASONING_END = re.compile(r"</(?:think|thinking|reasoning)>", re.IGNORECASE)
_REASONING_START = re.compile(r"\s*<(?:think|thinking|reasoning)>", re.IGNORECASE)
_TAGGED = re.compile(r"<answer>((?:(?!<answer>).)*?)</answer>", re.IGNORECASE | re.DOTALL)
_BOX = re.compile(r"\\(?:boxed|fbox)\s*\{((?:[^{}]|\{(?:[^{}]|\{[^{}]*\})*\})*)\}")


def final_text(value: Any) -> Any:
    """Drop a response's reasoning block, and keep only its last <answer> element if it has one."""
    if not isinstance(value, str) or "<" not in value:
        return value
    text = _REASONING_END.split(value)[-1]
    if _REASONING_START.match(text):  # it was cut off before it reached an answer
        return ""
    return tagged[-1] if (tagged := _TAGGED.findall(text)) else text


def _conclusion(value: Any) -> str:
    """Return the content of the last LaTeX box, or else the whole final text, without LaTeX markup."""
    text = final_text(str(value)).translate(PLAIN)
    boxes = [box for box in _BOX.findall(text) if box.strip()]
    return re.sub(r"^\s*-\s+", "-", without_latex(boxes[-1])) if boxes else without_latex(text)


# Numbers.

_NUMBER = re.compile(
    r"(?<![A-Za-z\d_.,/^])(?P<sign>[-+]?)(?:[$€£¥]\s?)?"
    r"(?:(?P<whole>\d+) (?=\d{1,2}/\d))?"
    r"(?P<digits>\d{1,3}(?:[ '\u00a0\u202f]\d{3})+(?:[.,]\d+)?(?!\d)|\d[\d.,]*\d|\d|\.\d+)"
    r"(?:[eE](?P<power>[-+]?\d{1,3})(?!\d))?(?:\s?/\s?(?P<under>\d+(?:\.\d+)?))?"
)
#: Markers that precede the result. GSM8K's `####` is one only before a number, unlike a Markdown heading.
_RESULT = re.compile(
    r"(?<!#)####(?=\s*[-+$€£¥*]*\.?\d)(?!\s*\d+[.):] +[^\W\d])"
    r"|\b(?:final answer\b(?! is)|answer[*\"]*(?: is\b|:|\s*=))(?!\W*not\b)"
    r"|\b(?:antwort|ergebnis)(?: ist|:)|\br[ée]ponse(?: est|\s*:)|答案|答え",
    re.IGNORECASE,
)
_CALCULATION = re.compile(r"(?:[-+*/\u00d7\u00f7x ()$%.,\d])*=(?=[ $*]*-?\.?\d)")
#: Numbers that are not the result: a rejected one, and those of a remark in brackets that ends the response.
_ASIDE = re.compile(r"(?<=\w), not [$€£¥]?-?\d[\d.,]*|(?<=[\w*%]) \([^()]*[^\W\d]{3}[^()]*\)\W*$")
_BOLD_NUMBER = re.compile(r"\*\*([-$€£¥]*\d[\d.,/]*%?(?: [^\W\d]+){0,2}\.?)\*\*")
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
_SCALED = re.compile(rf"{_NUMBER.pattern}(?P<markup>[*$]*)(?P<scales>(?:(?: +|-)(?ai:{SCALE}))+)")
_CLAUSE_END = re.compile(r"[ *\"]*(?:[.,;!\n]|$)")


def number_of(value: Any) -> float | None:
    """Extract a number: the boxed one, the first after "answer is" or `####`, a final bold one, the last, or None.

    A number in words counts only as the stated answer, or in a response without digits.
    """
    if isinstance(value, bool) or value is None:
        return None
    if isinstance(value, int | float):
        return float(value)
    text = _evaluated(_COMPOUND_FRACTION.sub(" ", _conclusion(value)))
    start = max((mark.end() for mark in _RESULT.finditer(text)), default=None)
    words = None if start is None else NUMBER_IN_WORDS.match(text[start:].lstrip(' \n*:"'))
    if words is not None and _CLAUSE_END.match(words.string, words.end()):
        return value_of_words(words)
    if start is not None and (found := _NUMBER.search(text[start:])):
        while calculation := _CALCULATION.match(found.string, found.end()):  # "the answer is 3 + 4 = 7"
            if (result := _NUMBER.search(found.string, calculation.end())) is None:
                break
            found = result
        return _float_of(found)
    if words is not None and not _is_pronoun(words):
        return value_of_words(words)
    last_sentence = re.split(r"\n|[.!?]\**\s", text.strip())[-1]
    if len(bold := _BOLD_NUMBER.findall(last_sentence)) == 1 and "=" not in last_sentence.rpartition("**")[2]:
        text = bold[0]
    numbers = list(_NUMBER.finditer(_ASIDE.sub("", text))) or list(_NUMBER.finditer(text))
    if numbers:
        return _float_of(numbers[-1])
    spelled = [one for one in NUMBER_IN_WORDS.finditer(text) if not _is_pronoun(one)]
    return value_of_words(spelled[-1]) if spelled else None


def _is_pronoun(words: re.Match[str]) -> bool:
    """Whether a match may be the "one" of "no one" or "one of them"."""
    return words[0].lower() == "one" and words.string.strip(' \n*.:!"') != words[0]


def _evaluated(text: str) -> str:
    """Replace powers, roots, multiples of pi and numbers such as "1.5 million" by their values."""
    text = _VULGAR_FRACTION.sub(lambda found: " " + unicodedata.normalize("NFKC", found[0]), text)
    text = text.replace("\u2044", "/")
    if any(scale in text.lower() for scale in SCALES):  # the patterns are slow, and few responses need them
        text = _SCALED.sub(_without_scales, text)
    if _CLOSED_FORM_MARK.search(text):
        for pattern, value_of in _CLOSED_FORMS:
            try:
                text = pattern.sub(lambda found, value_of=value_of: repr(value_of(found)), text)  # type: ignore[misc]  # binds the loop variable
            except OverflowError, ValueError:
                return ""
    return re.sub(r"\^\{[^{}]*\}", "", text)  # the exponent of a unit


def _without_scales(found: re.Match[str]) -> str:
    factor = math.prod(SCALES[word] for word in re.findall(r"\w+", found["scales"].lower()))
    return f"{_float_of(found) * factor:.15g}{found['markup']}"


def _float_of(found: re.Match[str]) -> float:
    digits = re.sub(r"[ '\u00a0\u202f]", "", found["digits"])
    comma, point = digits.rfind(","), digits.rfind(".")
    if comma > point >= 0 or digits.count(".") > 1:  # 1.234,5 and 1.234.567
        digits = digits.replace(".", "").replace(",", ".")
    elif point < 0 and digits.count(",") == 1 and not re.fullmatch(r"[1-9]\d{0,2},\d{3}", digits):  # 0,5
        digits = digits.replace(",", ".")
    try:
        number = float(f"{digits.replace(',', '')}e{found['power'] or 0}")
    except ValueError:  # a list such as 1.5,2.5,3
        return math.nan
    number = float(found["whole"] or 0) + number / (float(found["under"] or 1) or math.nan)
    return -number if found["sign"] == "-" else number


# Multiple choice.

_ALONE = re.compile(r"[\W_]*([A-Za-z]|\d)[\W_]*")
_KIND = r"(?i:(?:option|choice|letter|answer)\s+)"
_OPEN, _CLOSE = r"[*_$(\[{\"'`]*", r"[*_$)\]}\"'`]*"
_END = r"(?![A-Za-z\d'])"
_CAPITAL = rf"(?!I (?:think|believe|would|will|am|do|can|guess|choose))[A-Z]{_END}"
_RULED_OUT = re.compile(
    rf"(?i:\b(?:not|nor|neither|rather than|instead of|rules? out|eliminate)|n't)\s+(?:be\s+)?{_KIND}?{_OPEN}"
    rf"{_CAPITAL}{_CLOSE}"
    rf"|(?<!\w){_KIND}?{_OPEN}[A-Z]{_CLOSE} (?:is|would be) (?:wrong|incorrect|false|not (?:correct|right|the answer))"
)
_CONJUNCTION = r"(?i:and/or|and|or|und|oder|et|ou|as well as)(?: (?:also|maybe|possibly|perhaps))? "
_SEPARATOR = rf"(?:,? \(?{_CONJUNCTION}| ?[,;/&+|\u3001\uff0c和或] *){_KIND}?{_OPEN}"
#: An option's text. A verb would make it a remark about that option.
_OPTION_TEXT = r"(?:(?!(?:is|are|was|does|has)\b)\w{2,}\b ?){1,4}"
_WITH_TEXT = rf"[A-Z](?:[).]\** {_OPTION_TEXT}|\** \({_OPTION_TEXT}\))"
#: A list ends its clause, unlike the letters in "B, T cells", "B, E. coli" and "B; A, C and D are wrong".
_LIST_END = (
    rf"(?!{_SEPARATOR}[A-HJ-Z]{_END})(?= ?(?:[,;:!?\n\u3002]|$)|\.(?!\w| [a-z])| [-(]"
    r"| (?:because|since|as|both|depending|(?:is|are) (?:both |all |the )?(?:correct|right|true|valid))\b)"
)
_LIST = re.compile(
    rf"(?<![A-Za-z\d])(?:[A-Z](?:(?:{_CLOSE}{_SEPARATOR}| |\) ?\()[A-Z]){{1,25}}"
    rf"|[a-z](?:{_CLOSE}{_SEPARATOR}[a-z]){{1,25}}"
    rf"|{_WITH_TEXT}(?:{_CLOSE}{_SEPARATOR}{_WITH_TEXT}){{1,25}}){_CLOSE}{_LIST_END}"
    rf"|(?<![A-Za-z\d])[A-Z]{_CLOSE}(?: or |/){_OPEN}[B-HJ-Z]{_CLOSE}[ .]"
)
#: An explicit answer. It has no letter if it rejects all options.
_STATED = re.compile(
    r"(?i:\b(?:answer|antwort|r[ée]ponse|(?:correct|best|right) (?:option|choice))\b[*_\"]*"
    r"(?:\s+(?:is|ist|est|would be|must be|should be|-))?|答案[是为]?|答えは)"
    rf"[\s:=*]*{_KIND}?{_OPEN}(?:(?i:none|neither)\b"
    rf"|({_CAPITAL}|[a-z](?=[)\]*$]|\s*(?:[,!\n]|\.(?!\w)|$))))"
)
_CHOSEN = (
    re.compile(rf"(?<![\w']){_OPEN}([A-Z]){_CLOSE} is (?:the )?(?:correct|right|best|answer)\b"),
    re.compile(rf"(?i:\b(?:choose|pick|select|go with)\b)[\s:=]*{_KIND}?{_OPEN}({_CAPITAL})"),
    # The letter comes first, and the explanation may name other options. A list of all options is no choice.
    re.compile(r"^[*(]*([A-Z])(?:[).]|\**\n)(?!(?s:.*)(?:\s[*(]*[A-Z]\)|\n[*(]*[A-Z]\.))"),
    re.compile(rf"(?i:\b(?:option|choice)\b(?:\s+is)?)[\s:=]*{_OPEN}({_CAPITAL})"),
    re.compile(rf"(?i:\b(?:so|thus|therefore|hence|it's|it is),?) {_OPEN}([A-Z]){_CLOSE}[.!]?$"),
    re.compile(r"^\W*([A-Z])(?:\s*[).:\]*]|\s+-\s|\s*\n)"),
    re.compile(r"^\W*([a-z])(?:\)|\. )"),
    re.compile(r"(?:^|\s)[(\[*$]+([A-Z])[)\]*$]+"),
)


def choice_of(value: Any) -> str | None:
    """Extract the chosen letter (in upper case) or digit, or return None. Several letters are no choice."""
    text = _conclusion(value).strip()
    if alone := _ALONE.fullmatch(text):
        return alone[1].upper()
    text = _RULED_OUT.sub("~", text)
    for pattern in (_STATED, *_CHOSEN):
        if found := list(pattern.finditer(text)):
            return _single_letter(found[-1])
    # "I think it is B, because …": a lone capital that is not an English word.
    found = list(re.finditer(rf"(?<![A-Za-z\d'])([B-HJ-Z]){_END}", text))
    return _single_letter(found[-1]) if len({one[1] for one in found}) == 1 else None


def _single_letter(found: re.Match[str]) -> str | None:
    """Return a match's letter, unless it is in a list of different options, such as "A, B" or "(A) or (C)"."""
    for listed in _LIST.finditer(found.string):
        if listed.start() <= found.start(1) < listed.end() and set(re.findall("[A-Za-z]", listed[0])) != {found[1]}:
            return None
    return found[1].upper() if found[1] else None
