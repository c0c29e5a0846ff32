"""Judges a recorded response in any vendor's format, and puts this attempt's own values into it."""

from __future__ import annotations

import json
import re
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Literal, TypeAlias

import msgspec

from meshnode.jobs.replay.own_values import OwnValue
from meshnode.models.http_client.responses import AWS_EVENTS
from meshnode.models.responses.other_formats import error_in, payloads_of
from meshnode.models.responses.status import embedded_error, stream_status

#: "events" are server-sent; "body" is JSON, lines of JSON or other text; "binary" is AWS's event stream, or unknown.
Encoding: TypeAlias = Literal["body", "events", "binary"]
_Field: TypeAlias = tuple[Any, Any]  # a string's container, and its key there

#: If an object has one of these fields, the first of them is all of its result.
_RESULTS = ("choices", "candidates", "output", "response", "outputs", "generations", "embeddings", "data", "results")
#: Fields that are no answer, even if they are all that a response has.
_is_bookkeeping = re.compile(
    r"(?:\w*[_a-z](?:[iI]d|[iI]ndex|[rR]eason|[tT]okens|[cC]ount|[vV]ersion|duration|filter_results?|fingerprint))"
    r"|id|index|type|object|role|model|status|created(?:_at)?|createTime|service_tier|provider|obfuscation|p|done"
    r"|usage\w*|meta(?:data)?|metrics|timings|sequence_number|stop_sequence|safetyRatings|promptFeedback|event_type"
    r"|reasoning\w*|thinking|signature|summary|encrypted_content"
).fullmatch
_UNEDITABLE = re.compile(r"logprobs|thinking|reasoningContent")  # computed from the text, or signed by the vendor


@dataclass
class RecordedResponse:
    """A response with status 200, as it was sent."""

    body: bytes
    encoding: Encoding

    def is_usable(self) -> bool:
        """Return whether it has an answer and no error. Content in an unknown format counts as an answer."""
        body = self.body
        if self.encoding == "binary":
            return bool(body) and b":exception-type" not in body and b":error-code" not in body
        if self.encoding == "events":
            return stream_status(body).error is None and any(_has_answer(one) for _, one in self._payloads())
        payloads = [payload for _, payload in self._payloads()]
        if not payloads:
            return body.lstrip()[:1] not in (b"", b"<", b"{", b"[")  # empty, a proxy's page, or cut off
        last = payloads[-1] if isinstance(payloads[-1], dict) else {}
        if last.get("error") or last.get("done") is False or embedded_error(body):
            return False
        return last.get("status") in ("queued", "in_progress") or any(map(_has_answer, payloads))

    def with_values(self, old: Sequence[OwnValue], new: Sequence[OwnValue], request: bytes) -> bytes | None:
        """Return the body with the new request's values in place of the recorded one's.

        None if that would leave it wrong: it quotes a part of an old value, or may not be edited.
        """
        swaps = _swaps(old, new)
        payloads, asked = dict(self._payloads()), request.decode(errors="replace")
        if not payloads:
            return None
        is_edited, remnants = False, [one for one in _remnants(old, new) if one not in asked.lower()]
        for path, fields in _strings_by_path(list(payloads.values())).items():
            text = "".join(container[key] for container, key in fields)
            if quoted := [value for value in swaps if value in text]:
                if self.encoding == "binary" or _UNEDITABLE.search(path) or any(value in asked for value in quoted):
                    return None
                pattern = re.compile("|".join(map(re.escape, sorted(quoted, key=len, reverse=True))))
                _replace(fields, [(*found.span(), swaps[found[0]]) for found in pattern.finditer(text)])
                is_edited, text = True, pattern.sub("\0", text)
            if not _is_bookkeeping(path.rpartition("/")[2]) and any(map(text.lower().__contains__, remnants)):
                return None
        if not is_edited:
            return self.body
        done = 0
        pieces: list[bytes] = []
        for (start, end), payload in payloads.items():
            pieces += self.body[done:start], json.dumps(payload, separators=(",", ":")).encode()
            done = end
        return b"".join([*pieces, self.body[done:]])

    def _payloads(self) -> Iterator[tuple[tuple[int, int], Any]]:
        """Yield the position and value of each JSON document in the body."""
        body = self.body
        if self.encoding == "binary":
            payloads = payloads_of(body, AWS_EVENTS)
            yield from (
                () if error_in(payloads) else (((at, at), one) for at, one in enumerate(payloads))
            )  # never edited
            return
        if self.encoding == "body":
            with suppress(ValueError, RecursionError):
                yield (0, len(body.rstrip())), _decode(body)
                return
        for line in re.finditer(
            rb"(?m)^data: ?([^\r\n]+)" if self.encoding == "events" else rb"(?m)^(\{[^\r\n]+)", body
        ):
            with suppress(ValueError, RecursionError):
                yield line.span(1), _decode(line[1])


def _decode(data: bytes) -> Any:
    try:
        return msgspec.json.decode(data)
    except msgspec.DecodeError:
        return json.loads(data)  # which accepts lone surrogates and -Infinity


def _has_answer(value: Any) -> bool:
    if isinstance(value, list):
        return any(map(_has_answer, value))
    if not isinstance(value, dict):
        return bool(value.strip()) if isinstance(value, str) else value is not None and value is not False
    if "reasoning" in str(value.get("type")):
        return False
    if (result := next((name for name in _RESULTS if name in value), None)) is not None:
        return _has_answer(value[result])
    return any(_has_answer(item) for name, item in value.items() if not _is_bookkeeping(name))


def _swaps(old: Sequence[OwnValue], new: Sequence[OwnValue]) -> dict[str, str]:
    """Return the new text for each old one, including the usual ways to rewrite a code."""
    swaps: dict[str, str] = {}
    for (kind, before), (_, after) in zip(old, new, strict=True):
        if before != after:
            swaps.setdefault(before, after)
            if kind.startswith("code"):
                swaps.setdefault(before.upper(), after.upper())
                swaps.setdefault(before.replace("-", ""), after.replace("-", ""))
    return swaps


def _remnants(old: Sequence[OwnValue], new: Sequence[OwnValue]) -> set[str]:
    """Return the pieces, in lowercase, which show that a response was derived from an old value."""
    found: set[str] = set()
    for (kind, before), (_, after) in zip(old, new, strict=True):
        if kind.startswith("code"):
            found |= {before[:6], before[-6:], before[::-1][:6]} if before != after else set()
        else:
            found |= {part for part in before.split("/") if len(part) >= 8}
    return {piece.lower() for piece in found}


def _strings_by_path(payloads: list[Any]) -> dict[str, list[_Field]]:
    """Group strings by their position within a payload. In a stream, each group is one text in many pieces."""
    groups: dict[str, list[_Field]] = {}

    def visit(container: Any, path: str) -> None:
        is_object = isinstance(container, dict)
        entries = container.items() if is_object else enumerate(container)
        for key, item in entries:
            if isinstance(item, str | dict | list):
                inner = f"{path}{container.get('index', '')}/{key}" if is_object else path
                if isinstance(item, str):
                    groups.setdefault(inner, []).append((container, key))
                else:
                    visit(item, inner)

    visit([payload for payload in payloads if isinstance(payload, dict | list)], "")
    return groups


def _replace(fields: list[_Field], edits: list[tuple[int, int, str]]) -> None:
    """Apply edits to the concatenation of strings. A replacement goes into the string in which its edit starts."""
    starts = [0, *accumulate(len(container[key]) for container, key in fields)]
    for start, end, replacement in reversed(edits):
        first = bisect_right(starts, start) - 1
        for at in range(first, bisect_right(starts, end - 1)):
            container, key = fields[at]
            head = container[key][: start - starts[at]] + replacement if at == first else ""
            container[key] = head + container[key][end - starts[at] :]
