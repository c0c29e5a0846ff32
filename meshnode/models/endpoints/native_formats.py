"""Serves the formats without a chat equivalent: text completions, reranking, token counts and stored responses."""

from __future__ import annotations

from collections.abc import Awaitable

from meshnode.errors import InvalidInput
from meshnode.models.json_bodies import encode, object_of
from meshnode.models.limits.request_profile import profile_of
from meshnode.models.limits.token_estimator import TokenEstimator
from meshnode.models.providers import Provider
from meshnode.models.request_types import NATIVE_ONLY, PATHS, Answer, Backend, Call
from meshnode.models.responses.upstream_errors import NO_SUCH_PATH

ESTIMATED = "x-meshnode-estimated"


def with_native_formats(backend: Backend, provider: Provider) -> Backend:
    """Send `NATIVE_ONLY` requests straight to the provider, and all others to `backend`."""

    def request(call: Call) -> Awaitable[Answer]:
        if call.form not in NATIVE_ONLY:
            return backend(call)
        if call.form == "count_tokens":
            return _count_tokens(provider, call)
        if call.form == "gemini" and call.form not in provider.forms:
            raise InvalidInput(f"the model {call.model!r} does not support Gemini's API; name it openai/{call.model}")
        if call.form not in provider.forms:
            raise InvalidInput(
                f"the model {call.model!r} does not support /v1/{PATHS.get(call.form, 'responses/ID')}; "
                "use a model on an OpenAI-compatible server"
            )
        return provider.stream(call) if call.stream else provider.generate(call)

    return request


async def _count_tokens(provider: Provider, call: Call) -> Answer:
    """Return the server's count, or a marked estimate if it cannot count."""
    if call.form in provider.forms:
        response = await provider.generate(call)
        if response.status not in NO_SUCH_PATH:
            return response
    if not isinstance(object_of(call.body).get("messages"), list):
        raise InvalidInput("`messages` must be a list of messages")
    tokens = TokenEstimator("anthropic").prompt(profile_of(call))
    return Answer(200, encode({"input_tokens": tokens}), headers={ESTIMATED: "true"})
