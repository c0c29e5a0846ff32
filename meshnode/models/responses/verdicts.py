"""Attributes each failed model request to the request, the endpoint or the account.

Retries, the circuit breaker, the throttle, pools, groups and runs all act on this verdict, never on the status: vendors
report an empty account as 400, 402, 403 or 429. The endpoint's node classifies the vendor's original response, and the
result reaches peers, workers and clients in the `x-meshnode-verdict` header.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping
from typing import Any, Literal, TypeAlias, cast

from meshnode.errors import BudgetUsedUp, MeshError, MeshTimeout, NoLeader, RemoteError
from meshnode.models.request_types import Answer, Call
from meshnode.models.responses.upstream_errors import (
    LONGEST_WAIT_S,
    REQUEST_FAULTS,
    RETRY_AFTER_MS,
    SHOULD_RETRY,
    details_of,
    error_of,
    quota_violations,
    retry_delay,
    stated_quotas,
    status_of_error,
)
from meshnode.recovery import Category, category_of_status

VERDICT = "x-meshnode-verdict"
UNLISTED_MODEL = "unlisted_model"  # the `reason` of a budget's error for a name that may be mistyped

Blame: TypeAlias = Literal["request", "endpoint", "account"]


class Verdict(enum.StrEnum):
    """The cause of a failure. Every verdict but INVALID sends the request on to another endpoint."""

    INVALID = "request/invalid"  # no endpoint would accept it
    UNSUPPORTED = "request/unsupported"  # too long for this endpoint, or needs a feature that it lacks
    BREAKS_SERVER = "request/breaks-server"  # fails repeatedly on a server that serves other requests in between
    EXHAUSTED = "request/attempts-exhausted"  # has done so too often to be sent again; see `attempt_limit`
    UNREACHED = "endpoint/unreached"
    BUSY = "endpoint/busy"
    FAILED = "endpoint/failed"  # a server error, a broken response or a timeout
    MISSING = "endpoint/missing"  # the server lacks the model, or the URL is not a model server
    KEY_REJECTED = "account/key-rejected"
    NO_CREDIT = "account/no-credit"  # also a spend limit or a daily quota at the vendor
    BUDGET = "account/budget"  # one of the mesh's own budgets

    @property
    def blame(self) -> Blame:
        """The party at fault."""
        return cast("Blame", self.partition("/")[0])

    @property
    def is_outage(self) -> bool:
        """Whether any request would have failed, so that the same one can succeed once the service is restored."""
        return self.blame != "request" and self is not Verdict.BUDGET

    @property
    def may_be_billed(self) -> bool:
        """Whether the server may have worked on the request."""
        return self in (Verdict.FAILED, Verdict.BREAKS_SERVER)

    @property
    def is_transient(self) -> bool:
        """Whether a retry on the same endpoint can succeed soon."""
        return self.may_be_billed or self in (Verdict.UNREACHED, Verdict.BUSY)

    @property
    def is_unusable(self) -> bool:
        """Whether the endpoint will fail every request until someone intervenes."""
        return self in (Verdict.MISSING, Verdict.KEY_REJECTED, Verdict.NO_CREDIT)


_BY_HEADER = {verdict.value: verdict for verdict in Verdict}
_BY_CATEGORY = {
    Category.REQUEST: Verdict.UNSUPPORTED,  # translation has rejected it, which another endpoint may not need
    Category.UNREACHED: Verdict.UNREACHED,
    Category.STOPPING: Verdict.UNREACHED,
    Category.BUSY: Verdict.BUSY,
    Category.FAILED: Verdict.FAILED,
    Category.PROGRAM: Verdict.FAILED,  # an error in the server's or the provider's code
    Category.ACCESS: Verdict.KEY_REJECTED,
    Category.ABSENT: Verdict.MISSING,
    Category.SETTING: Verdict.MISSING,
    Category.DISK: Verdict.MISSING,
}

_NO_CREDIT_CODES = re.compile(
    r"insufficient_(quota|credit|balance|funds)|billing_(error|hard_limit|not_active)|credit_balance|payment_required"
    r"|(spend|usage)_limit_(reached|exceeded)|exceeded_current_quota|account_deactivated|access_terminated|arrearage"
    r"|budget_exceeded|\b(1113|1304|1308|1309|1310)\b",  # the numbers are Z.AI's
    re.I,
)
_NO_CREDIT_WORDS = re.compile(
    r"(insufficient|not enough|no|out of) (\w+ )?(balance|credits?|funds)\b|used all available credits"
    r"|(balance|credits?) (is |are |has been |have been )?(too low|depleted|exhausted|insufficient|not enough)"
    r"|(reached|exceeded) (\w+ ){0,4}(spend(ing)? (limit|cap)|API usage limits)"
    r"|account (\S+ ){0,3}(is|has been) (suspended|disabled|deactivated|in arrears)|organization has been disabled"
    r"|(enable|requires) billing|billing (\w+ ){0,2}(disabled|not (active|enabled))",
    re.I,
)
_KEY_CODES = re.compile(r"api_key_(invalid|expired)|invalid_api_key|authentication_error", re.I)
_KEY_WORDS = re.compile(r"api key (not valid|expired|not found|is invalid)|(invalid|incorrect) api key", re.I)
_MISSING_CODES = re.compile(r"model_(not_found|decommissioned)|invalid_model\b|unknown_model|DeploymentNotFound", re.I)
_MISSING_WORDS = re.compile(
    r"(invalid|unknown) model( name| id)?(:|$| passed)|not a valid model|model not (exist|found)"
    r"|^(the )?model \S+ (does not exist|not found)|location is not supported",
    re.I,
)
_MODEL_REFUSED = re.compile(r"access to (the |this )?model|model_permission|model_terms", re.I)
_TOO_LONG = re.compile(
    r"context[ _](length|size|window)|(prompt|input) is too long|^request too large|maximum number of tokens"
    r"|too large to process|greater than max_model_len",  # llama.cpp's for an embedding, and vLLM's for the output
    re.I,
)
_SHARED_CONTEXT_FULL = "Context size has been exceeded"  # llama.cpp's, when concurrent requests overflow it together
_OUTPUT_TOO_LONG = "'max_tokens' or 'max_completion_tokens' is too large"  # vLLM's
_TEMPLATE = re.compile(r"chat template|jinja|roles must alternate|system message must be", re.I)
_MODERATION = re.compile(r"flagged|moderation|content[ _](policy|filter)|safety[ _]check", re.I)
_UNSUPPORTED = re.compile(r"support|not a chat model", re.I)
_STORED_OBJECT = re.compile(r"\b(response|item|file|conversation|container|vector store)\b", re.I)
_QUOTED = re.compile(r"""(?<!\w)['"`]|[\[{]""")
_MAX_MESSAGE_CHARS = 2000


def verdict_of(outcome: Answer | BaseException, call: Call | None = None) -> Verdict:
    """Return the verdict on an error response or an exception. With `call`, its own timeout is the request's fault."""
    if isinstance(outcome, Answer):
        known = _BY_HEADER.get(outcome.headers.get(VERDICT, ""))
        return known or _classify(outcome.status, outcome.headers, error_of(outcome.body or b""))
    if not isinstance(outcome, MeshError):
        return Verdict.INVALID  # a cancellation, which says nothing about the endpoint
    if isinstance(outcome, MeshTimeout) and call is not None and call.timeout_s is not None:
        return Verdict.UNSUPPORTED
    if outcome.code in (BudgetUsedUp.code, "http_402"):
        return Verdict.NO_CREDIT if outcome.code == "http_402" else Verdict.BUDGET
    if outcome.code == "bad_answer":
        return Verdict.MISSING
    return _BY_CATEGORY.get(outcome.category, Verdict.INVALID)


def broken_off(message: str, error: bytes) -> RemoteError:
    """Return the exception for an error that a server reports in the middle of a response."""
    is_invalid = _classify(status_of_error(error), {}, error_of(error)) in (Verdict.INVALID, Verdict.UNSUPPORTED)
    return RemoteError(message, code="http_400" if is_invalid else "broken_off")


def may_retry_here(outcome: Answer | MeshError, verdict: Verdict) -> bool:
    """Return whether a request should wait for the endpoint that failed it. A server can forbid that."""
    if isinstance(outcome, Answer):
        return verdict.is_transient and outcome.headers.get(SHOULD_RETRY) != "false"
    return verdict.is_transient and outcome.code != NoLeader.code  # it has already waited for an election


def with_verdict(status: int, headers: Mapping[str, str], body: bytes) -> dict[str, str]:
    """Return the headers of a vendor's error response, with the verdict and normalized retry hints added."""
    error = error_of(body)
    verdict = _classify(status, headers, error)
    result = {name: value for name, value in headers.items() if name != RETRY_AFTER_MS}  # it may not be a number
    result[VERDICT] = verdict.value
    if not verdict.is_transient:
        if status == 429 or status >= 500:  # which clients would retry
            result[SHOULD_RETRY] = "false"
    elif result.get(SHOULD_RETRY) != "false":
        for what, quota in stated_quotas(error):
            result.setdefault(f"x-ratelimit-limit-{what}", quota)
        if (wait_s := retry_delay(headers, error)) is not None:
            result[RETRY_AFTER_MS] = str(round(min(wait_s, LONGEST_WAIT_S) * 1000))
    return result


def _classify(status: int, headers: Mapping[str, str], error: Mapping[str, Any]) -> Verdict:
    if status == 402:
        return Verdict.BUDGET if error.get("code") == "limit_reached" else Verdict.NO_CREDIT
    message = str(error.get("message") or error.get("detail") or "")[:_MAX_MESSAGE_CHARS]
    # Validation errors quote the request, whose text must not be taken for the server's.
    own_words = _QUOTED.split(message, maxsplit=1)[0] if status in (400, 422) or status >= 500 else message
    details = error.get("details")
    reasons = [details] if isinstance(details, str) else [one.get("reason") for one in details_of(error)]
    codes = " ".join(str(one)[:200] for one in (error.get("code"), error.get("type"), *reasons))
    if (
        _NO_CREDIT_CODES.search(codes)
        or any("PerDay" in str(one) or one.get("quotaValue") == "0" for one in quota_violations(error))
        or "credit balance is too low to access" in message  # Anthropic's, which proxies quote
        or (_NO_CREDIT_WORDS.search(own_words) and retry_delay(headers, error) is None)
    ):
        return Verdict.NO_CREDIT
    category = category_of_status(status)
    if category is Category.BUSY:  # unless it is larger than a whole minute's tokens
        return Verdict.UNSUPPORTED if message.lower().startswith("request too large") else Verdict.BUSY
    if status == 403 and _MODERATION.search(f"{codes} {message}"):
        return Verdict.UNSUPPORTED
    if status == 403 and (_MISSING_CODES.search(codes) or _MODEL_REFUSED.search(f"{codes} {message}")):
        return Verdict.MISSING  # the key works for the account's other models
    if category is Category.ACCESS or _KEY_CODES.search(codes) or _KEY_WORDS.search(own_words):
        return Verdict.KEY_REJECTED
    if _MISSING_CODES.search(codes) or _MISSING_WORDS.search(own_words) or _MISSING_WORDS.match(message):
        return Verdict.MISSING
    if category is Category.ABSENT:
        is_about_model = "not found for API version" in message  # Gemini's, which also mentions support
        is_about_request = _UNSUPPORTED.search(message) or _STORED_OBJECT.search(message)
        return Verdict.UNSUPPORTED if is_about_request and not is_about_model else Verdict.MISSING
    if status == 500 and message.startswith(_SHARED_CONTEXT_FULL):
        return Verdict.BUSY
    if status in (405, 413, 501) or message.startswith(_OUTPUT_TOO_LONG) or _TOO_LONG.search(f"{codes} {own_words}"):
        return Verdict.UNSUPPORTED
    if str(error.get("code")) in REQUEST_FAULTS:  # whatever the status, which a proxy may have chosen
        return Verdict.INVALID
    if category is Category.FAILED:  # llama.cpp and Ollama respond with 500 if the chat template raises
        return Verdict.UNSUPPORTED if _TEMPLATE.search(message) else Verdict.FAILED
    return Verdict.INVALID
