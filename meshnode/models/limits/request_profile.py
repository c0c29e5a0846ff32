"""Reads the properties of a request that determine its token count and cost."""

from __future__ import annotations

import math
import re
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput
from meshnode.models.request_types import INPUT_ONLY, Call, Form

#: Initial estimate for an image, or a file given by reference. Vendors scale images down, so bytes say little.
MEDIA_TOKENS = 1600
_FILE_BYTES_PER_TOKEN = 200  # initial estimate for base64 audio, video and documents
_LONG_TEXT_BYTES = 32 * 1024  # a token for each byte of a shorter text strands only cents of a budget
_PREFIX_BYTES = 1024  # shorter than any cacheable prefix

_IMAGES = ("image", "image_url", "input_image", "computer_screenshot")
_FILES = (
    "input_audio",
    "audio_url",
    "video_url",
    "file",
    "input_file",
    "document",
    "audio",
    "video",
    "input_video",
    "document_url",
)
_REFERENCES = ("item_reference", "container_upload")
_HAS_PARTS = re.compile(f'"type": *"(?:{"|".join((*_IMAGES, *_FILES, *_REFERENCES))})"'.encode())
#: Gemini, Bedrock, Ollama and Cohere give a part no type, but put its media under one of these names.
_MEDIA_FIELDS = ("inlineData", "inline_data", "fileData", "file_data", "image", "images", "video", "audio", "document")
_HAS_MEDIA_FIELDS = re.compile(rf'"(?:{"|".join(_MEDIA_FIELDS)})":\s*[\[{{]'.encode())
_NOT_INPUT = ("tools", "toolConfig", "generationConfig", "response_format", "format", "text", "output_config")
_GEMINI_SERVER_INPUT = re.compile(
    rb'(?i)"(?:cached_?content|previous_interaction_id|google_?(?:search|maps)\w*|url_?context|file_?search|retrieval'
    rb'|code_?execution)":\s*["{]'
)
_CLIENT_TOOLS = (
    "function",
    "custom",
    "namespace",
    "bash",
    "text_editor",
    "computer",
    "memory",
    "local_shell",
    "apply_",
)
_NULL = msgspec.Raw(b"null")


class RequestProfile(msgspec.Struct):
    """The cost-related properties of a request."""

    text_bytes: int
    media_tokens: int = 0  # estimated
    max_output: int | None = None  # per choice
    choices: int = 1
    tier: str = ""
    us_only: bool = False
    has_tools: bool = False
    has_audio_output: bool = False
    has_hidden_input: bool = False  # the server adds input: tool results, a stored conversation or prompt
    is_background: bool = False
    previous_response: str = ""
    cache_prefix: int | None = None  # identifies the start of a prompt that has `cache_control`
    caches_for_an_hour: bool = False
    caches_for_12_hours: bool = False
    text_tokens: int | None = None  # an estimate that replaces the bound of one token for each byte

    @property
    def has_long_text(self) -> bool:
        """Whether `text_tokens` may be set."""
        return self.text_bytes > _LONG_TEXT_BYTES

    def with_estimated_text(self, tokens_per_byte: float) -> RequestProfile:
        """Return a profile whose text, if it is long, counts at this rate."""
        if not self.has_long_text:
            return self
        return msgspec.structs.replace(self, text_tokens=math.ceil(self.text_bytes * min(tokens_per_byte, 1.0)))


class _Tool(msgspec.Struct):
    type: str | None = None


class _GeminiConfig(msgspec.Struct, rename="camel"):
    max_output_tokens: int | None = None
    candidate_count: int | None = None


class _OutputLimit(msgspec.Struct):
    """The output limit in the nested options of Bedrock, Ollama or Hugging Face."""

    bedrock: int | None = msgspec.field(default=None, name="maxTokens")
    num_predict: int | None = None
    max_new_tokens: int | None = None


class _Fields(msgspec.Struct):
    max_tokens: int | None = None
    max_completion_tokens: int | None = None
    max_output_tokens: int | None = None
    n: int | None = None
    best_of: int | None = None
    speed: str | None = None
    inference_geo: str | None = None
    background: bool | None = None
    previous_response_id: str | None = None
    tools: list[_Tool] | None = None
    audio: Any = None
    prompt: Any = None
    conversation: Any = None
    web_search_options: Any = None
    mcp_servers: Any = None
    context_management: Any = None
    gemini: _GeminiConfig | None = msgspec.field(default=None, name="generationConfig")
    bedrock: _OutputLimit | None = msgspec.field(default=None, name="inferenceConfig")
    options: _OutputLimit | None = None
    parameters: _OutputLimit | None = None


_decode = msgspec.json.Decoder(_Fields, strict=False).decode


def profile_of(call: Call) -> RequestProfile:
    """Return a request's profile. An invalid body is left for the server to reject."""
    body = call.body
    profile = RequestProfile(len(body))
    has_types = b'"type"' in body  # media and cache_control have one; this spares plain text two slower scans
    try:
        fields = _decode(call.options)
        raw_fields = call.fields
        is_untyped = call.form not in ("chat", "responses", "messages")
        if (has_types and _HAS_PARTS.search(body)) or (is_untyped and _HAS_MEDIA_FIELDS.search(body)):
            names = call.fields.keys() - _NOT_INPUT if is_untyped else call.fields.keys() & {"messages", "input"}
            _count_parts(
                profile,
                [{name: msgspec.json.decode(call.fields[name]) for name in names}],
                _MEDIA_FIELDS if is_untyped else (),
            )
    except (InvalidInput, *UNDECODABLE):
        return RequestProfile(len(body), has_hidden_input=True)
    most = _max_output(call.form, fields)
    if call.form in INPUT_ONLY:
        profile.max_output = 0
    elif most > 0:
        profile.max_output = min(most, 1 << 24)
    else:
        profile.max_output = None
    if fields.n or fields.best_of or fields.gemini:
        candidates = (fields.gemini and fields.gemini.candidate_count) or 1
        profile.choices = min(max(1, fields.n or 1, fields.best_of or 1, candidates), 1 << 10)
    if isinstance(fields.prompt, list) and fields.prompt and not isinstance(fields.prompt[0], int):
        profile.choices *= len(fields.prompt)  # a batch of text completions
    profile.tier = "fast" if fields.speed == "fast" else call.tier
    profile.us_only = fields.inference_geo == "us"
    profile.has_tools = bool(fields.tools)
    profile.has_audio_output = bool(fields.audio)
    profile.is_background = bool(fields.background)
    profile.previous_response = fields.previous_response_id or ""
    profile.has_hidden_input |= bool(
        fields.conversation
        or fields.mcp_servers
        or (is_untyped and _GEMINI_SERVER_INPUT.search(body))
        or fields.web_search_options is not None
        or isinstance(fields.prompt, dict)
        or (fields.context_management and "compact" in str(fields.context_management))
        or (fields.tools and any(tool.type and not tool.type.startswith(_CLIENT_TOOLS) for tool in fields.tools))
    )
    if has_types and b'"cache_control"' in body:
        starts = (memoryview(raw_fields.get(name, _NULL))[:_PREFIX_BYTES] for name in ("system", "messages", "input"))
        profile.cache_prefix = hash(b"".join(starts)[:_PREFIX_BYTES])
        profile.caches_for_an_hour = b'"1h"' in body
    profile.caches_for_12_hours = ("prompt_cache_options" in raw_fields or has_types) and b'"12h"' in body
    return profile


def _max_output(form: Form, fields: _Fields) -> int:
    """Return the output limit that a server enforces, or 0 for none. It may ignore the fields of other formats."""
    if form == "gemini":
        return (fields.gemini and fields.gemini.max_output_tokens) or 0
    if form == "responses":
        return fields.max_output_tokens or 0
    if form in ("completions", "ollama") and (nested := fields.bedrock or fields.options or fields.parameters):
        return nested.bedrock or nested.num_predict or nested.max_new_tokens or 0
    newer = fields.max_completion_tokens if form == "chat" else None
    return max(newer or 0, fields.max_tokens or 0)  # servers differ in which of the two they prefer


def _count_parts(profile: RequestProfile, pending: list[Any], media_fields: tuple[str, ...]) -> None:
    """Count the media in a conversation as media rather than as text."""
    while pending:
        part = pending.pop()
        if isinstance(part, list):
            pending += part
        elif isinstance(part, dict):
            kind, source = part.get("type"), part.get("source")
            is_text = isinstance(source, dict) and source.get("type") in ("text", "content")
            if kind in _IMAGES or (kind in _FILES and not is_text):
                _count_media(profile, part, is_image=kind in _IMAGES)
                continue
            profile.has_hidden_input |= kind in _REFERENCES
            for name, value in part.items():
                if name not in media_fields or not isinstance(value, dict | list):
                    pending.append(value)
                    continue
                media = value if isinstance(value, list) else [value]
                for one in media:
                    mime_type = (one.get("mimeType") or one.get("mime_type")) if isinstance(one, dict) else None
                    _count_media(profile, one, is_image=str(mime_type or name).startswith("image"))


def _count_media(profile: RequestProfile, part: Any, *, is_image: bool) -> None:
    size = len(msgspec.json.encode(part))
    profile.text_bytes = max(0, profile.text_bytes - size)
    profile.media_tokens += max(MEDIA_TOKENS, 0 if is_image else size // _FILE_BYTES_PER_TOKEN)
