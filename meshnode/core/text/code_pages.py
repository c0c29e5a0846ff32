"""Guesses the code page of non-Unicode text.

chardet ranks code pages by letter sequences, which is unreliable for short input. So candidates that produce
implausible words are dropped, and all close candidates are returned.
"""

from __future__ import annotations

import re
import unicodedata

#: The default code pages of Windows locales.
_WINDOWS = frozenset({*(f"cp{page}" for page in (*range(1250, 1259), 874, 932, 949)), "gb18030", "big5"})
_OLD_MAC = frozenset({"mac-roman"})
_MIN_RELATIVE_CONFIDENCE = 0.85  # minimum confidence of an alternative, relative to the best
_ACCENTED = 0.7  # maximum fraction of accented letters; "été" and "żółty" have about 2/3
#: A symbol such as ³ directly before an accented letter indicates the wrong code page.
_JOINED = re.compile("[\u00a2-\u00a9\u00ac-\u00b4\u00b6-\u00b9\u00bc-\u00be\u00d7\u00f7][^\\W\\d_a-zA-Z]")
_WORD = re.compile(r"[^\W\d_]+")
_EAST_ASIAN = re.compile("[\u1100-\u11ff\u2e80-\ud7ff\uf900-\ufaff\uff00-\uffef]+")


def likely_pages(data: bytes) -> list[str]:
    """Return the most likely code page, then close candidates that decode differently."""
    import chardet  # takes a tenth of a second, and few files need it

    pages = _WINDOWS if b"\n" in data else _WINDOWS | _OLD_MAC
    found: list[tuple[str, str, float]] = []
    for guess in chardet.detect_all(data, ignore_threshold=True, include_encodings=pages):
        page, likelihood = str(guess["encoding"]), guess["confidence"]
        text = data.decode(page, "replace")
        if found and text == found[0][1]:
            if page == "Windows-1252":  # prefer the most common of equivalent code pages
                found[0] = page, *found[0][1:]
            continue
        if found and likelihood < _MIN_RELATIVE_CONFIDENCE * found[0][2]:
            continue
        if _has_words(text):
            found.append((page, text, likelihood))
    return [page for page, _, _ in found]


def _has_words(text: str) -> bool:
    """Return whether the words are plausible: one alphabet each, and Latin words mostly unaccented."""
    signs = _EAST_ASIAN.findall(text)
    if signs:
        return max(map(len, signs)) > 1  # a lone character is a misread pair of Latin letters
    if _JOINED.search(text):
        return False
    words = [word for word in set(_WORD.findall(text)) if not word.isascii()]
    latin = [word for word in words if all(unicodedata.name(sign, "").startswith("LATIN") for sign in word)]
    if any(re.search("[A-Za-z]", word) for word in words if word not in latin):
        return False
    letters = "".join(word for word in latin if len(word) > 2)
    return sum(not letter.isascii() for letter in letters) <= _ACCENTED * len(letters)
