"""Shares DSPy's cache across the mesh, so that each response is paid for only once.

`MeshCache` wraps the local cache, queries the mesh on a miss, and stores mesh hits locally. It uses DSPy's key, with
the identity of a mesh model or else the base URL (see `dspy_patches.upstream`), and without the API key.

Values are sent as JSON in one of these schemas, never as pickle:

    record        DSPy's versioned response record (3.4 and later)
    completion    the allowlisted fields of LiteLLM's ModelResponse
    embeddings    lists of numbers

Values that fit no schema or do not survive a round trip stay local. Invalid incoming values count as misses.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections import Counter
from collections.abc import Callable
from typing import Any, Literal, Protocol, TypeAlias

import dspy
import msgspec
from dspy.clients import Cache
from msgspec import UNSET, Struct, UnsetType

from meshnode.core.logs import get_logger
from meshnode.integrations.dspy_patches import hooks, table
from meshnode.integrations.dspy_patches.upstream import with_server

log = get_logger("meshnode.dspy")

VERSION = b"meshnode lm cache 1\0"
_LM = ("dspy.clients.lm.", "dspy.clients.lm15.")
_EMBEDDINGS = "dspy.clients.embedding."

Plain: TypeAlias = dict[str, Any]


class MeshCacheClient(Protocol):
    """A blocking, thread-safe client of the mesh cache. Never raises."""

    def get(self, key: bytes) -> bytes | None:
        """The value under a key of 32 bytes, or None."""
        ...

    def put(self, key: bytes, value: bytes) -> None:
        """Store a value in the shared cache."""
        ...

    def hit(self) -> None:
        """Record a local cache hit."""
        ...


class MeshCache(Cache):
    """Wraps the local cache `own` with the mesh cache. Stays disabled if both local tiers are disabled."""

    def __init__(self, own: Cache, source: MeshCacheClient) -> None:
        # Cache.__init__ would open new tiers. Expose those of `own` instead, and delegate reads and writes to it, since
        # it may be a subclass.
        self.__dict__.update(own.__dict__)
        self.own = own
        self.counts: Counter[str] = Counter()
        self._client = source

    def get(self, request: dict[str, Any], ignored_args_for_cache_key: list[str] | None = None) -> Any:
        """Look up a request locally, then in the mesh."""
        found = self.own.get(request, ignored_args_for_cache_key)
        kind = _kind(request)
        if kind is None:
            return found
        if found is not None:
            self.counts["hits_local"] += 1
            self._client.hit()
            return found
        key = self._key(request, ignored_args_for_cache_key)
        value = None if key is None else self._client.get(key)
        if value is None:
            self.counts["misses"] += 1
            return None
        try:
            found = decode(value, kind)
        except Refused as error:
            self.counts["refused"] += 1
            log.warning(f"rejected a response from the mesh cache: {error}")
            return None
        self.counts["hits_mesh"] += 1
        self.own.put(request, found, ignored_args_for_cache_key)
        return self.own.get(request, ignored_args_for_cache_key)  # marks it as a cache hit

    def put(
        self,
        request: dict[str, Any],
        value: Any,
        ignored_args_for_cache_key: list[str] | None = None,
        enable_memory_cache: bool = True,
    ) -> None:
        """Store a value locally, and share it if it is serializable."""
        self.own.put(request, value, ignored_args_for_cache_key, enable_memory_cache)
        kind = _kind(request)
        key = None if kind is None else self._key(request, ignored_args_for_cache_key)
        if key is None or kind is None:
            return
        try:
            encoded = encode(value, kind)
        except Refused:
            self.counts["unshared"] += 1
            return
        self.counts["puts"] += 1
        self._client.put(key, encoded)

    def _key(self, request: dict[str, Any], ignored: list[str] | None) -> bytes | None:
        if not self.enable_memory_cache and not self.enable_disk_cache:
            return None
        with contextlib.suppress(Exception):  # like DSPy's Cache, skip requests that cannot be hashed
            return hashlib.sha256(VERSION + self.own.cache_key(with_server(request), ignored).encode()).digest()
        return None


def share(source: MeshCacheClient) -> MeshCache:
    """Wrap this process's DSPy cache with the mesh cache. Raises Missing."""
    hooks.require(table.SHARED_CACHE)  # fail early
    # DSPy creates its cache on first access, so read it before replacing it.
    made = MeshCache(unshared(dspy.cache), source)
    dspy.cache = made
    return made


def unshare(cache: MeshCache) -> None:
    """Restore the local cache, unless another one has been configured since."""
    if dspy.cache is cache:
        dspy.cache = cache.own


def unshared(cache: Cache) -> Cache:
    """Return the underlying local cache."""
    return unshared(cache.own) if isinstance(cache, MeshCache) else cache


# Schemas.


class Refused(Exception):
    """A value that fits none of the shared schemas."""


class Output(Struct, forbid_unknown_fields=True):
    """A response output with fields besides its text."""

    text: str | None = None
    reasoning_content: str | UnsetType = UNSET
    tool_calls: list[Plain] | UnsetType = UNSET
    citations: list[Plain] | UnsetType = UNSET
    logprobs: Plain | UnsetType = UNSET


class Record(Struct, forbid_unknown_fields=True, rename={"format": "_dspy_format"}):
    """The output of `CallResult.dump`. v1 (DSPy 3.4) and v2 count tokens differently and are not interchangeable."""

    format: Literal["dspy-lm15-result-v1", "dspy-lm15-result-v2"]
    responses: list[Plain]
    outputs: list[str | Output | None]
    usage: Plain
    cost: float | None
    cost_details: Plain
    response_model: str | None
    raw: UnsetType | None = UNSET  # only in v1


class ToolCall(Struct, forbid_unknown_fields=True):
    """A tool call in a Message."""

    function: Plain
    id: str | None = None
    type: str | None = None
    index: int | UnsetType = UNSET


class Message(Struct, forbid_unknown_fields=True):
    """The shared fields of LiteLLM's Message."""

    content: str | None
    role: str
    tool_calls: list[ToolCall] | None = None
    function_call: Plain | None = None
    provider_specific_fields: Plain | UnsetType | None = UNSET
    reasoning_content: str | UnsetType | None = UNSET
    annotations: list[Plain] | UnsetType | None = UNSET
    thinking_blocks: list[Plain] | UnsetType | None = UNSET


class Choice(Struct, forbid_unknown_fields=True):
    """The shared fields of LiteLLM's Choices."""

    finish_reason: str
    index: int
    message: Message
    logprobs: Plain | UnsetType | None = UNSET
    provider_specific_fields: Plain | UnsetType | None = UNSET


class Completion(Struct, forbid_unknown_fields=True):
    """The shared fields of LiteLLM's ModelResponse."""

    id: str
    created: int
    model: str | None
    object: Literal["chat.completion"]
    choices: list[Choice]
    usage: Plain
    system_fingerprint: str | UnsetType | None = UNSET
    service_tier: str | UnsetType | None = UNSET
    moderation: UnsetType | None = UNSET


class CacheEnvelope(Struct, forbid_unknown_fields=True):
    """A serialized cache value. Exactly one field is set."""

    record: Record | UnsetType = UNSET
    completion: Completion | UnsetType = UNSET
    embeddings: list[list[float]] | UnsetType = UNSET


_ENCODE = msgspec.json.Encoder().encode
_DECODE = msgspec.json.Decoder(CacheEnvelope).decode

Kind: TypeAlias = Literal["lm", "embeddings"]


def encode(value: Any, kind: Kind) -> bytes:
    """Serialize a cache value. Raises Refused if it fits no schema or does not survive a round trip."""
    try:
        if kind == "embeddings":
            envelope = CacheEnvelope(embeddings=msgspec.convert(value, list[list[float]]))
        elif isinstance(value, dict):
            envelope = CacheEnvelope(record=msgspec.convert(value, Record))
        elif type(value).__name__ == "ModelResponse" and type(value).__module__.startswith("litellm."):
            envelope = CacheEnvelope(completion=msgspec.convert(_dumped(value), Completion))
        else:
            raise Refused(f"a {type(value).__name__}")
        encoded = _ENCODE(envelope)
    except (msgspec.MsgspecError, TypeError, ValueError, RecursionError) as error:
        raise Refused(str(error)) from None
    if _dumped(decode(encoded, kind)) != _dumped(value):
        raise Refused("the value does not survive a round trip")
    return encoded


def decode(data: bytes, kind: Kind) -> Any:
    """Deserialize a cache value. Raises Refused for invalid data."""
    read_record, written_format, get_litellm = hooks.use(table.SHARED_CACHE)
    try:
        envelope = _DECODE(data)
        match envelope:
            case CacheEnvelope(record=Record() as record) if _is_only(envelope, "record", kind, "lm"):
                if record.format != written_format:
                    raise Refused(f"another release of DSPy wrote it, in the format {record.format}")
                value = msgspec.to_builtins(record)
                read_record(value)  # validate now, so that DSPy does not fail mid-call
                return value
            case CacheEnvelope(completion=Completion() as completion) if _is_only(envelope, "completion", kind, "lm"):
                return get_litellm(feature="a cached answer").ModelResponse(**msgspec.to_builtins(completion))
            case CacheEnvelope(embeddings=list(rows)) if _is_only(envelope, "embeddings", kind, "embeddings"):
                return rows
    except Exception as error:  # a hostile value can make these constructors raise anything
        raise Refused(f"{type(error).__name__}: {str(error)[:200]}") from None
    raise Refused(f"not a valid {kind} response")


def _is_only(envelope: CacheEnvelope, field: str, kind: str, wanted: str) -> bool:
    given = [name for name in envelope.__struct_fields__ if getattr(envelope, name) is not UNSET]
    return given == [field] and kind == wanted


def _dumped(value: Any) -> Any:
    dump: Callable[..., Any] | None = getattr(value, "model_dump", None)
    return dump(mode="json") if dump is not None else value


def _kind(request: dict[str, Any]) -> Kind | None:
    """Return the request's kind, or None if that kind is not shared."""
    source = str(request.get("_fn_identifier", ""))
    if source.startswith(_LM):
        return "lm"
    return "embeddings" if source.startswith(_EMBEDDINGS) else None
