"""Which code page a text was saved in, told by its letters: what is no Unicode doesn't say so itself.

chardet ranks the pages by which letters follow each other in which languages. Of a few short lines that is a weak sign:
so pages that give words no language has are left out, and who asks gets all that are nearly as likely.
"""

from __future__ import annotations

import re
import unicodedata

#: What Windows takes for its languages.
_WINDOWS = frozenset({*(f"cp{page}" for page in (*range(1250, 1259), 874, 932, 949)), "gb18030", "big5"})
_OLD_MAC = frozenset({"mac-roman"})
_CLEAR = 0.85  # how likely, beside the best, a page may be that gives other letters
_ACCENTED = 0.7  # "été" and "żółty" have two of three
#: A sign such as a small 3, and a letter with an accent right behind it: half a word of another page.
_JOINED = re.compile("[\u00a2-\u00a9\u00ac-\u00b4\u00b6-\u00b9\u00bc-\u00be\u00d7\u00f7][^\\W\\d_a-zA-Z]")
_WORD = re.compile(r"[^\W\d_]+")
_EAST_ASIAN = re.compile("[\u1100-\u11ff\u2e80-\ud7ff\uf900-\ufaff\uff00-\uffef]+")


def likely_pages(data: bytes) -> list[str]:
    """The most likely page, and those that are nearly as likely and give another text."""
    import chardet  # takes a tenth of a second, and few files need it

    pages = _WINDOWS if b"\n" in data else _WINDOWS | _OLD_MAC
    found: list[tuple[str, str, float]] = []
    for guess in chardet.detect_all(data, ignore_threshold=True, include_encodings=pages):
        page, likelihood = str(guess["encoding"]), guess["confidence"]
        text = data.decode(page, "replace")
        if found and text == found[0][1]:
            if page == "Windows-1252":  # of pages that give the same, the one that most people have
                found[0] = page, *found[0][1:]
            continue
        if found and likelihood < _CLEAR * found[0][2]:
            continue
        if _has_words(text):
            found.append((page, text, likelihood))
    return [page for page, _, _ in found]


def _has_words(text: str) -> bool:
    """Whether its words are such as some language writes: of one alphabet, and Latin ones mostly of plain letters."""
    signs = _EAST_ASIAN.findall(text)
    if signs:
        return max(map(len, signs)) > 1  # a lone one is a letter with an accent and the next one
    if _JOINED.search(text):
        return False
    words = [word for word in set(_WORD.findall(text)) if not word.isascii()]
    latin = [word for word in words if all(unicodedata.name(sign, "").startswith("LATIN") for sign in word)]
    if any(re.search("[A-Za-z]", word) for word in words if word not in latin):
        return False
    letters = "".join(word for word in latin if len(word) > 2)
    return sum(not letter.isascii() for letter in letters) <= _ACCENTED * len(letters)
