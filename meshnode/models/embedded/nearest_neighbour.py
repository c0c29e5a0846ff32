"""A minimal model that answers a prompt with the label of the nearest demonstration in it.

It is not a language model. It knows nothing, generates nothing and cannot follow an instruction: it finds, among the
solved examples that the prompt itself shows, the one that has most words in common with the question, and repeats its
answer. Without demonstrations, or without a word in common with any, it says "unknown". It has the one property of a
real model that an optimizer needs: more and better-chosen demonstrations raise its score.

Nearest means: largest cosine between TF-IDF vectors over words and parts of identifiers, where
tf = 1 + ln(count) and idf = 1 + ln((1 + N) / (1 + df)) over the N demonstrations of this prompt (Salton & Buckley 1988,
with the smoothing scikit-learn uses). Ties go to the earliest demonstration. The answer is a pure function of
the prompt: same prompt, same answer, on every node.

`embed` is of the same kind: a hashed bag of words (Weinberger et al. 2009), no knowledge of meaning.
"""

from __future__ import annotations

import hashlib
import math
import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import lru_cache

from meshnode.models.embedded import prompt_parsing
from meshnode.models.embedded.prompt_parsing import Message

EMBEDDING_SIZE = 256

_WORD = re.compile(r"\w+")
_PART = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[^\W\d_A-Z]+|\d+")


def answer(messages: Sequence[Message]) -> str:
    """Return the model's response to a chat. Never raises: an unparsable prompt yields "unknown"."""
    prompt = prompt_parsing.read(messages)
    index = _index(tuple(demonstration.question for demonstration in prompt.demonstrations))
    similarity = index.similarities(prompt.question)
    answers = {}
    best = 0.0
    for name, default in prompt.defaults.items():
        # The first demonstration wins ties; one with no shared word never matches.
        known = [position for position, shown in enumerate(prompt.demonstrations) if name in shown.answers]
        nearest = max(known, key=similarity.__getitem__, default=None)
        if nearest is None or similarity[nearest] == 0.0:
            answers[name] = default
        else:
            answers[name] = prompt.demonstrations[nearest].answers[name]
            best = max(best, similarity[nearest])
    return prompt_parsing.write(prompt, answers, _explanation(len(prompt.demonstrations), best))


def terms(text: str) -> list[str]:
    """Split text into lowercase words, in order.

    An identifier counts both whole and by its parts, so `read_JSONLine` gives four terms.
    """
    found = []
    for word in _WORD.findall(text):
        found.append(word.lower())
        parts = _PART.findall(word)
        if len(parts) > 1:
            found.extend(part.lower() for part in parts)
    return found


class Index:
    """TF-IDF index over the demonstrations of one prompt."""

    def __init__(self, texts: Sequence[str]) -> None:
        counts = [Counter(terms(text)) for text in texts]
        seen = Counter(term for count in counts for term in count)
        self._size = len(texts)
        self._idf = {term: 1.0 + math.log((1 + len(texts)) / (1 + df)) for term, df in seen.items()}
        self._postings: defaultdict[str, list[tuple[int, float]]] = defaultdict(list)
        for position, count in enumerate(counts):
            weights = {term: (1.0 + math.log(n)) * self._idf[term] for term, n in count.items()}
            norm = math.hypot(*weights.values())
            for term, weight in weights.items():
                self._postings[term].append((position, weight / norm))

    def similarities(self, question: str) -> list[float]:
        """Return the cosine similarity (0 to 1) of the question to each text, in order."""
        unseen = 1.0 + math.log(1 + self._size)
        weights = {
            term: (1.0 + math.log(n)) * self._idf.get(term, unseen) for term, n in Counter(terms(question)).items()
        }
        norm = math.hypot(*weights.values())
        similarity = [0.0] * self._size
        for term, weight in weights.items():
            for position, other in self._postings.get(term, ()):
                similarity[position] += weight * other / norm
        return similarity


def embed(text: str, *, size: int = EMBEDDING_SIZE) -> list[float]:
    """Hash the text into a unit vector of `size` floats, or zeros if it has no words.

    Each term adds ±(1 + ln count) at the position given by its hash.
    """
    vector = [0.0] * size
    for term, n in Counter(terms(text)).items():
        digest = int.from_bytes(hashlib.blake2b(term.encode(), digest_size=8).digest(), "big")
        vector[digest % size] += (1.0 if digest >> 63 else -1.0) * (1.0 + math.log(n))
    norm = math.hypot(*vector)
    return [value / norm for value in vector] if norm else vector


def count_tokens(text: str) -> int:
    """Estimate tokens at four characters each, which is typical of English text."""
    return -(-len(text) // 4)


# Cached, because an evaluation sends the same demonstrations with every question.
_index = lru_cache(maxsize=64)(Index)


def _explanation(shown: int, similarity: float) -> str:
    if similarity:
        return f"Repeating the nearest of {shown} demonstrations, by words in common (cosine {similarity:.3f})."
    return f"Nothing in common with any of {shown} demonstrations." if shown else "No demonstrations to go by."
