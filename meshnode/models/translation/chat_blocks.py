"""Assembles chat completion chunks into consecutive blocks, as the Messages and Responses APIs require.

Chat servers may interleave parallel tool calls, number them all 0, or omit their ids. One block is streamed at a time,
and later ones are buffered until it is complete.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, TypeAlias

from meshnode.models.json_bodies import encode
from meshnode.models.responses.status import FAILED_FINISH_REASONS
from meshnode.models.translation.content import json_object, parts_of, text_of
from meshnode.models.translation.failures import generation_failed, raise_if_error

BlockKind: TypeAlias = Literal["reasoning", "text", "refusal", "call"]


@dataclass
class OutputBlock:
    """One contiguous block of output.

    `fragments` hold its text, or a tool call's arguments. `state` is signed reasoning state.
    """

    kind: BlockKind
    index: int
    fragments: list[str] = field(default_factory=list)
    call_id: str = ""
    name: str = ""
    state: dict[str, Any] = field(default_factory=dict)
    logprobs: list[Any] = field(default_factory=list)

    @property
    def text(self) -> str:
        """All fragments so far."""
        return "".join(self.fragments)


BlockStep: TypeAlias = tuple[Literal["start", "delta", "stop"], OutputBlock, str]


class ChatBlocks:
    """The blocks of one response. call_state: whether to put the signatures of tool calls in a reasoning block."""

    def __init__(self, *, call_state: bool = True) -> None:
        self.blocks: list[OutputBlock] = []
        self.finish_reason: str | None = None
        self.stop_sequence: str | None = None
        self.usage: dict[str, Any] = {}
        self._call_state = call_state
        self._calls: dict[Any, OutputBlock] = {}  # by the server's index
        self._current = 0
        self._sent: int | None = None  # fragments of the current block; None until it starts

    def add_completion(self, response: Mapping[str, Any]) -> None:
        """Add a complete response."""
        raise_if_error(response)
        choice = response["choices"][0]
        calls = [{**call, "index": at} for at, call in enumerate(choice["message"].get("tool_calls") or ())]
        self.add({**response, "choices": [{**choice, "delta": {**choice["message"], "tool_calls": calls}}]})

    def add(self, chunk: Mapping[str, Any]) -> None:
        """Add a chunk. Raises RemoteError if it reports a failure."""
        self.usage = chunk.get("usage") or self.usage
        for choice in chunk.get("choices") or ():
            raise_if_error(choice)
            self.finish_reason = choice.get("finish_reason") or self.finish_reason
            if self.finish_reason in FAILED_FINISH_REASONS:
                raise generation_failed(f"finish_reason is {self.finish_reason}")
            if isinstance(choice.get("stop_reason"), str):  # vLLM reports the matched stop sequence
                self.stop_sequence = choice["stop_reason"]
            self._add_delta(choice.get("delta") or {}, (choice.get("logprobs") or {}).get("content") or [])

    def _add_delta(self, delta: Mapping[str, Any], logprobs: list[Any]) -> None:
        if delta.get("images") or (delta.get("audio") or {}).get("data"):
            raise ValueError("generated images and audio are only available through chat completions")
        if thoughts := delta.get("reasoning_content") or delta.get("reasoning"):
            self._last("reasoning").fragments.append(thoughts)
        if signed := delta.get("thinking_blocks"):
            self._last("reasoning").state.setdefault("thinking_blocks", []).extend(signed)
        for part in parts_of(delta.get("content")):
            if part["type"] == "thinking":  # Mistral
                self._last("reasoning").fragments.append(text_of(part["thinking"]))
            elif part.get("text"):
                self._last("text").fragments.append(part["text"])
                self._last("text").logprobs += logprobs
        if refusal := delta.get("refusal"):
            self._last("refusal").fragments.append(refusal)
        for call in delta.get("tool_calls") or ():
            self._add_call(call)

    def _add_call(self, call: Mapping[str, Any]) -> None:
        function, block = call.get("function") or {}, self._calls.get(call.get("index"))
        name, arguments, call_id = function.get("name"), function.get("arguments"), call.get("id")
        if block is not None and name and block.name:
            another = call_id != block.call_id if call_id else arguments and json_object(block.text) is not None
            block = None if another else block
        if block is None:
            call_id = call_id or f"call_{uuid.uuid4().hex[:24]}"
            if self._call_state and (extra := call.get("extra_content")):
                self._last("reasoning").state.setdefault("extra_content", {})[call_id] = extra
            block = self._calls[call.get("index")] = OutputBlock("call", len(self.blocks), call_id=call_id)
            self.blocks.append(block)
        block.name = block.name or name or ""
        if arguments:
            block.fragments.append(arguments if isinstance(arguments, str) else encode(arguments).decode())

    def _last(self, kind: BlockKind) -> OutputBlock:
        if not self.blocks or self.blocks[-1].kind != kind:
            self.blocks.append(OutputBlock(kind, len(self.blocks)))
        return self.blocks[-1]

    def steps(self, *, final: bool = False) -> Iterator[BlockStep]:
        """Yield the streaming steps that have become ready since the last call. final: no more chunks will arrive."""
        while self._current < len(self.blocks):
            block = self.blocks[self._current]
            if block.kind == "call":
                if not final and not block.name:
                    return
                if final and not block.fragments:
                    block.fragments.append("{}")
            if self._sent is None:
                yield "start", block, ""
            if text := "".join(block.fragments[self._sent :]):
                yield "delta", block, text
            self._sent = len(block.fragments)
            if not final and (block is self.blocks[-1] or (block.kind == "call" and json_object(block.text) is None)):
                return
            yield "stop", block, ""
            self._current, self._sent = self._current + 1, None
