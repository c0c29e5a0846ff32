"""Tells a 429 for a request above the whole token quota from a 429 for overload, as Gemini and Azure do not.

A rejected request that is larger than any that the endpoint has served says nothing about the others, so it backs off
alone. It can never fit if the quota is stated and smaller, or if it stays rejected for a whole quota period in which
only such requests are.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict

from meshnode.errors import InvalidInput
from meshnode.models.limits.learned_limits import MINUTE_S, reported_limits
from meshnode.models.limits.request_profile import profile_of
from meshnode.models.request_types import Answer, Call

MARGIN = 1.25  # how much larger than the largest served request a suspect is
USUAL_TOKENS = 8000  # assumed to fit until a request has been served
MIN_QUOTA_TOKENS = 1000  # Azure's smallest quota
MAX_SUSPECTS = 1024
_BYTES_PER_TOKEN = 5  # more than in prose, so that sizes are underestimated


class OversizedRequests:
    """The sizes of the requests that one endpoint has served and rejected."""

    def __init__(self) -> None:
        self._served_bytes = self._served_tokens = 0
        self._served_at = 0.0
        self._suspects: OrderedDict[int, float] = OrderedDict()  # first rejection, by the hash of the body

    def record_success(self, call: Call) -> None:
        """Record a served request."""
        if self._suspects:
            self._served_at = asyncio.get_running_loop().time()
            self._suspects.pop(hash(call.body), None)
        if self._suspects or len(call.body) > self._served_bytes:  # others are not worth parsing
            self._served_bytes = max(self._served_bytes, len(call.body))
            self._served_tokens = max(self._served_tokens, sum(_tokens_of(call)))

    def is_suspect(self, call: Call, rejection: Answer) -> bool:
        """Return whether a 429 may be due to the request's size alone. Raises InvalidInput if it can never fit."""
        prompt, output = _tokens_of(call)
        reported = reported_limits(rejection.headers)
        exceeds_quota = reported is not None and 0 < reported[0].tokens < prompt
        fitting = max(MIN_QUOTA_TOKENS, MARGIN * self._served_tokens or USUAL_TOKENS)
        if prompt + output <= fitting and not exceeds_quota:
            self._suspects.clear()  # the endpoint is overloaded, which also explains their rejections
            return False
        now = asyncio.get_running_loop().time()
        since = self._suspects.setdefault(hash(call.body), now)
        if len(self._suspects) > MAX_SUSPECTS:
            self._suspects.popitem(last=False)
        if exceeds_quota or self._served_at > since + MINUTE_S:
            raise InvalidInput(
                f"this request of over {prompt + output:,} tokens does not fit the model's token quota; shorten it, "
                "lower its max_tokens, or raise the quota at the vendor"
            )
        return True


def _tokens_of(call: Call) -> tuple[int, int]:
    """Return a low estimate of a request's prompt tokens, and its output limit, which Azure counts too."""
    profile = profile_of(call)
    return profile.text_bytes // _BYTES_PER_TOKEN, (profile.max_output or 0) * profile.choices
