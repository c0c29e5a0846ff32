"""The policy for each request field, by translation. Tests check it against the vendors' SDKs and the docs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnode.errors import InvalidInput

_STATELESS = "this model is stateless, so send the full conversation in `input`"
_ADVICE = {
    "functions": "use `tools`",
    "function_call": "use `tool_choice`",
    "previous_response_id": _STATELESS,
    "conversation": _STATELESS,
}
_DEFAULTS = {"n": 1, "modalities": ["text"], "inference_geo": "global"}


def unsupported(field: str, what: str = "", advice: str = "") -> InvalidInput:
    """Build the error for a field, or a value in it, that has no translation."""
    subject = f"{what} is " if what else ""
    advice = advice or "remove it or use another model"
    return InvalidInput(f"{field}: {subject}not supported by this model's API; {advice}")


class FieldPolicy:
    """The translation rule for each top-level request field. Attributes hold space-separated field names.

    `ignored` holds hints that do not change a request's meaning.
    """

    def __init__(self, *, copied: str, translated: str, ignored: str, rejected: str) -> None:
        self.copied, self.ignored, self.rejected = copied.split(), ignored.split(), rejected.split()
        self.consumed = frozenset([*translated.split(), *self.ignored, *self.rejected])

    def apply(self, body: Mapping[str, Any]) -> dict[str, Any]:
        """Return the copied and unknown fields. Raises InvalidInput if a rejected field differs from its default."""
        for name in self.rejected:
            value = body.get(name)
            enabled = value is not None if name == "web_search_options" else value  # {} turns the search on
            if enabled and value != _DEFAULTS.get(name):
                raise unsupported(name, advice=_ADVICE.get(name, ""))
        return {name: value for name, value in body.items() if name not in self.consumed and value is not None}


_CHAT = (
    "messages max_tokens max_completion_tokens stop stream_options tools tool_choice response_format reasoning_effort "
    "thinking "
)
_CACHE_HINTS = "prompt_cache_key prompt_cache_options prompt_cache_retention "
_CHAT_HINTS = _CACHE_HINTS + "metadata prediction store verbosity "
_CHAT_REJECTED = "audio function_call functions logit_bias modalities moderation web_search_options "

CHAT_TO_ANTHROPIC = FieldPolicy(
    copied="model stream temperature top_p top_k cache_control",
    translated=_CHAT + "parallel_tool_calls user safety_identifier",
    ignored=_CHAT_HINTS + "frequency_penalty presence_penalty seed service_tier",
    rejected=_CHAT_REJECTED + "logprobs n top_logprobs",
)
CHAT_TO_GEMINI = FieldPolicy(
    copied="",
    translated=_CHAT + "model stream temperature top_p top_k n seed frequency_penalty presence_penalty logprobs "
    "top_logprobs parallel_tool_calls service_tier",
    ignored=_CHAT_HINTS + "cache_control safety_identifier user",
    rejected=_CHAT_REJECTED,
)
CHAT_TO_RESPONSES = FieldPolicy(
    copied=_CACHE_HINTS + "model stream temperature top_p metadata moderation safety_identifier service_tier store "
    "user",
    translated=_CHAT + "parallel_tool_calls verbosity",
    ignored="cache_control frequency_penalty prediction presence_penalty seed top_k",
    rejected="audio function_call functions logit_bias logprobs modalities n top_logprobs web_search_options",
)
MESSAGES_TO_CHAT = FieldPolicy(
    copied="model stream temperature top_p top_k thinking cache_control",
    translated="messages system max_tokens stop_sequences tools tool_choice output_config output_format service_tier",
    ignored="context_management diagnostics metadata speed",
    rejected="compaction container fallbacks inference_geo mcp_servers resumption thread",
)
RESPONSES_TO_CHAT = FieldPolicy(
    copied="model stream temperature top_p user service_tier",
    translated="input instructions max_output_tokens tools tool_choice parallel_tool_calls text reasoning store "
    "metadata include top_logprobs",
    ignored=_CACHE_HINTS + "client_metadata context_management image max_tool_calls safety_identifier storage_routing "
    "stream_options truncation",
    rejected="access_programs background background_options conversation moderation previous_response_id prompt",
)
CHAT_TO_LITELLM = FieldPolicy(
    copied="messages max_tokens max_completion_tokens stop temperature top_p top_k n seed frequency_penalty "
    "presence_penalty logit_bias logprobs top_logprobs tools tool_choice parallel_tool_calls response_format "
    "reasoning_effort thinking service_tier input dimensions encoding_format",
    translated="model stream stream_options",
    ignored=_CHAT_HINTS + "cache_control safety_identifier user",
    rejected="audio function_call functions modalities moderation web_search_options",
)
