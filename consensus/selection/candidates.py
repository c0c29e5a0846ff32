"""Candidates: a demo, the trace of the run that produced it, and the proposer's signature.

A demo is a UTF-8 JSON object of input and output fields or, for a program with several predictors, one such object per
predictor. A trace is a JSON list of steps, each an object nested at most two levels deep; it is empty for a plain
example. Candidates with the same demo and trace are merged.

A demo that nests more deeply is wrapped, {"mesh.json": its JSON as a string}, so that replicas never parse it.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterable
from typing import Any, TypeAlias

import msgspec

from consensus.bft.quorum import Round
from consensus.nested_msgpack import MALFORMED

MAX_DEMO_BYTES = 16 * 1024  # in a `Submit`, which every release applies
MAX_LARGE_DEMO_BYTES = 384 * 1024
MAX_TRACE_BYTES = 16 * 1024
MAX_CANDIDATES_PER_NODE = 32
_WRAPPED = "mesh.json"

# No deeper than this, so that no input can exhaust a decoder's stack on one node and not on another.
_Plain: TypeAlias = str | int | float | bool | None
_Object: TypeAlias = dict[str, _Plain | list[_Plain] | dict[str, _Plain | list[_Plain]]]
_demo_decoder = msgspec.json.Decoder(_Object)
_trace_decoder = msgspec.json.Decoder(list[_Object])


class Candidate(msgspec.Struct, array_like=True, frozen=True):
    """One proposal. demo, trace: JSON; signature: Ed25519 over `signed_bytes`, 64 bytes."""

    demo: bytes
    trace: bytes
    node_id: str
    signature: bytes = b""

    @property
    def size(self) -> int:
        """The combined size of demo and trace in bytes, which counts towards the submission limit."""
        return len(self.demo) + len(self.trace)

    @property
    def digest(self) -> bytes:
        """The candidate's 32-byte content hash, independent of the proposer."""
        encoded = msgspec.msgpack.encode([self.demo, self.trace])
        return hashlib.sha256(b"meshnode.candidate.2\0" + encoded).digest()

    def signed_bytes(self, the_round: Round) -> bytes:
        """Return the bytes to sign, which cover the round, demo, trace and proposer."""
        return b"meshnode.propose.1\0" + msgspec.msgpack.encode([the_round.digest, self.digest, self.node_id])


class Merged(msgspec.Struct, frozen=True):
    """A deduplicated candidate with its sorted proposers."""

    demo: bytes
    trace: bytes
    digest: bytes
    proposers: tuple[str, ...]


def demo_error(demo: bytes, limit_bytes: int = MAX_DEMO_BYTES) -> str | None:
    """Return a one-line reason why the bytes are not a valid demo, or None."""
    if len(demo) > limit_bytes:
        return f"a demo of {len(demo)} bytes is above the limit of {limit_bytes}"
    try:
        fields = _demo_decoder.decode(demo)
    except MALFORMED:
        return "a demo must be a JSON object of plain values or nested objects"
    return None if fields and {} not in fields.values() else "a demo needs at least one field"


def wrapped(demo: bytes) -> bytes:
    """Return any JSON object in a form that a candidate may have."""
    return demo if demo_error(demo, len(demo)) is None else msgspec.json.encode({_WRAPPED: demo.decode()})


def fields_of(demo: bytes) -> dict[str, Any]:
    """Decode a candidate's valid demo, and reverse `wrapped`."""
    fields: dict[str, Any] = msgspec.json.decode(demo)
    if fields.keys() == {_WRAPPED} and isinstance(text := fields[_WRAPPED], str):
        with contextlib.suppress(*MALFORMED):
            return msgspec.json.decode(text, type=dict[str, Any])
    return fields


def trace_error(trace: bytes) -> str | None:
    """Return a one-line reason why the bytes are not a valid trace, or None."""
    if len(trace) > MAX_TRACE_BYTES:
        return f"a trace of {len(trace)} bytes is above the limit of {MAX_TRACE_BYTES}"
    try:
        _trace_decoder.decode(trace)
    except MALFORMED:
        return "a trace must be a JSON list of objects with plain values or nested objects"
    return None


def texts_of(demo: bytes) -> list[bytes]:
    """Return a demo's values as text, sorted by field name. Raises msgspec.DecodeError for an invalid demo."""
    fields = _demo_decoder.decode(demo)
    return [text for _, value in sorted(fields.items()) for text in _texts(value)]


def _texts(value: _Plain | list[_Plain] | dict[str, _Plain | list[_Plain]]) -> list[bytes]:
    if isinstance(value, dict):
        return [text for _, part in sorted(value.items()) for text in _texts(part)]
    return [value.encode(errors="surrogatepass") if isinstance(value, str) else msgspec.json.encode(value)]


def merge(candidates: Iterable[Candidate]) -> tuple[Merged, ...]:
    """Merge identical candidates and sort them by digest, so that arrival order does not matter."""
    proposers: dict[bytes, set[str]] = {}
    found: dict[bytes, Candidate] = {}
    for candidate in candidates:
        digest = candidate.digest
        found.setdefault(digest, candidate)
        proposers.setdefault(digest, set()).add(candidate.node_id)
    return tuple(
        Merged(found[digest].demo, found[digest].trace, digest, tuple(sorted(proposers[digest])))
        for digest in sorted(found)
    )


def set_digest(merged: Iterable[Merged]) -> bytes:
    """Return the SHA-256 of the ordered candidate digests, which identifies the set that a vector scores."""
    return hashlib.sha256(b"".join([b"meshnode.candidates.1\0", *(one.digest for one in merged)])).digest()
