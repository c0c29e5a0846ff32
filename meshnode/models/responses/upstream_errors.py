"""Reads each vendor's error responses: the message, the retry delay and stated quotas. `verdicts` interprets them.

Retry hints are normalized to two headers that middleware, peers and the vendors' SDKs all understand:

    x-should-retry: false    permanent: credit, daily quota or retries are exhausted
    retry-after-ms           milliseconds to wait before retrying

| vendor | retry delay |
|---|---|
| OpenAI, Anthropic and most | `retry-after` (seconds or date), `x-ratelimit-reset-…` ("6m0s"), or the message |
| Azure | `retry-after-ms` |
| Gemini | `RetryInfo.retryDelay` in the body ("34.07s") |

Gemini's per-minute quotas are converted to OpenAI's `x-ratelimit-limit-requests` and `-tokens` headers.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from email.utils import parsedate_to_datetime
from time import time
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE

SHOULD_RETRY = "x-should-retry"
RETRY_AFTER_MS = "retry-after-ms"
TRIED_S = "x-meshnode-tried-s"  # time spent retrying, for local callers
LONGEST_WAIT_S = 3600.0
NO_SUCH_PATH = frozenset({404, 405, 501})  # statuses of a server that lacks an API format

#: The codes of a failed OpenAI Response (`ResponseError` in its SDK) that the request has caused.
REQUEST_FAULTS = frozenset({
    "invalid_prompt", "data_residency_mismatch", "bio_policy", "misalignment_policy_violation", "invalid_image",
    "invalid_image_format", "invalid_base64_image", "invalid_image_url", "image_too_large", "image_too_small",
    "image_parse_error", "image_content_policy_violation", "invalid_image_mode", "image_file_too_large",
    "unsupported_image_media_type", "empty_image_file", "failed_to_download_image", "image_file_not_found",
})  # fmt: skip
#: By an error's code, type or status in lowercase. Any other is a server error.
_STATUS = {
    # OpenAI's
    **dict.fromkeys(REQUEST_FAULTS, 400),
    **dict.fromkeys(("context_length_exceeded", "content_filter", "content_policy_violation"), 400),
    **dict.fromkeys(("rate_limit_exceeded", "insufficient_quota"), 429),
    # Anthropic's `ErrorType`. Its conflicts are not given 409, which counts as transient.
    **dict.fromkeys(("invalid_request_error", "conflict_error"), 400),
    **dict.fromkeys(("memory_precondition_failed_error", "memory_path_conflict_error"), 400),
    "authentication_error": 401,
    "billing_error": 402,
    "permission_error": 403,
    "not_found_error": 404,
    "request_too_large": 413,
    "rate_limit_error": 429,
    "timeout_error": 504,
    "overloaded_error": 529,
    # Google's `google.rpc.Code`
    **dict.fromkeys(("invalid_argument", "failed_precondition", "out_of_range", "already_exists"), 400),
    "unauthenticated": 401,
    "permission_denied": 403,
    "not_found": 404,
    "resource_exhausted": 429,
    "unimplemented": 501,
    "unavailable": 503,
    "deadline_exceeded": 504,
}
_DURATION = re.compile(r"(?:(\d+)d)?(?:(\d+)h)?(?:(\d+)m(?!s))?(?:(\d+(?:\.\d+)?)s)?(?:(\d+(?:\.\d+)?)ms)?")
_IN_WORDS = re.compile(r"(?:try again|retry)(?: your request)? (?:in|after) ((?:\d+(?:\.\d+)?(?:ms|[dhms]))+)", re.I)


def status_of_error(body: bytes) -> int:
    """Return the HTTP status that fits an error that was sent with status 200."""
    error = error_of(body)
    code = error.get("status_code") or error.get("code")
    if isinstance(code, str) and code.isdecimal():
        code = int(code)
    if isinstance(code, int) and 400 <= code < 600:
        return code
    names = (str(name).lower() for name in (code, error.get("type"), error.get("status")))
    return next((_STATUS[name] for name in names if name in _STATUS), 500)


def retry_delay(headers: Mapping[str, str], error: Mapping[str, Any]) -> float | None:
    """Return the retry delay in seconds, or None if the server gave none."""
    for found in _waits(headers, error):
        if found is not None and found >= 0:
            return found
    return None


def _waits(headers: Mapping[str, str], error: Mapping[str, Any]) -> Iterator[float | None]:
    milliseconds = _number(headers.get(RETRY_AFTER_MS))
    yield None if milliseconds is None else milliseconds / 1000
    if after := headers.get("retry-after"):
        yield _number(after)
        yield _until(after)
    for detail in details_of(error):
        if isinstance(delay := detail.get("retryDelay"), str):
            yield seconds(delay)
    for what in ("requests", "tokens"):
        if headers.get(f"x-ratelimit-remaining-{what}") == "0":
            yield seconds(headers.get(f"x-ratelimit-reset-{what}", ""))
    if found := _IN_WORDS.search(str(error.get("message", ""))):
        yield seconds(found[1])


def seconds(duration: str) -> float | None:
    """Parse "6m0s", "20ms", "34.07s" or a bare number as seconds. Return None if invalid."""
    found = _DURATION.fullmatch(duration.strip())
    if not duration.strip() or found is None:
        return _number(duration)
    days, hours, minutes, whole, thousandths = (float(part or 0) for part in found.groups())
    return ((days * 24 + hours) * 60 + minutes) * 60 + whole + thousandths / 1000


def stated_quotas(error: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield Gemini's per-minute request and token quotas."""
    for one in quota_violations(error):
        name, quota = str(one.get("quotaId")), str(one.get("quotaValue"))
        if "PerMinute" in name and quota.isdecimal() and quota != "0":
            yield "tokens" if "Tokens" in name else "requests", quota


def quota_violations(error: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the quotas that a Gemini error reports as exceeded."""
    for detail in details_of(error):
        found = detail.get("violations")
        if isinstance(found, list):
            yield from (one for one in found if isinstance(one, dict))


def details_of(error: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Return the entries of a Gemini error's `details`."""
    details = error.get("details")
    if not isinstance(details, list):
        return iter(())
    return (one for one in details if isinstance(one, dict))


def error_of(body: bytes) -> dict[str, Any]:
    """Extract the error object from any vendor's body; empty if there is none."""
    try:
        content = msgspec.json.decode(body)
    except UNDECODABLE:
        return {}
    if isinstance(content, list) and content:
        content = content[0]  # Gemini's streams
    error = content.get("error", content) if isinstance(content, dict) else content
    if isinstance(error, dict):
        return {name: value if _is_plain(value) else str(value) for name, value in error.items()}
    return {"message": str(error)}


def summarize_error(status: int, body: bytes) -> str:
    """Summarize an error response: "429: Rate limit reached"."""
    content = " ".join(str(error_of(body).get("message") or "").split())
    return f"{status}: {content[:200]}" if content else str(status)


def _is_plain(value: Any) -> bool:
    return isinstance(value, str | int | float | list | None)


def _number(text: str | None) -> float | None:
    try:
        return float(text or "")
    except ValueError:
        return None


def _until(date: str) -> float | None:
    try:
        return max(0.0, parsedate_to_datetime(date).timestamp() - time())
    except TypeError, ValueError:
        return None
