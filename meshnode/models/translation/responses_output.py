"""Translates chat completions and their streams to the Responses API."""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterator, Mapping
from typing import Any

from meshnode.models.translation.chat_blocks import ChatBlocks, OutputBlock
from meshnode.models.translation.content import json_object, only
from meshnode.models.translation.failures import reading_response
from meshnode.models.translation.reasoning import ITEM_PREFIX, pack_state
from meshnode.models.translation.recent_output import recent_output
from meshnode.models.translation.responses_tools import ClientTool, ResponsesTools
from meshnode.models.translation.stream import Translator

_INCOMPLETE = {"length": "max_output_tokens", "content_filter": "content_filter"}
#: Request fields that a response repeats, with their defaults.
_ECHOED: dict[str, Any] = {
    "instructions": None,
    "max_output_tokens": None,
    "metadata": {},
    "parallel_tool_calls": True,
    "temperature": None,
    "text": {"format": {"type": "text"}},
    "tool_choice": "auto",
    "tools": [],
    "top_p": None,
}


@reading_response()
def from_chat(chat: Mapping[str, Any], request: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a chat completion to the response to a Responses request."""
    return ChatToResponsesStream(request).convert(chat)


class ChatToResponsesStream(Translator):
    """Translates streamed chat chunks to the events that respond to a Responses request."""

    def __init__(self, request: Mapping[str, Any]) -> None:
        self._tools = ResponsesTools(request).declared
        self._store = request.get("store") is not False
        self._chat = ChatBlocks()
        self._count = 0
        self._item_id = ""
        self._output: list[dict[str, Any]] = []
        self._head = {
            "id": f"resp_{uuid.uuid4().hex}",
            "object": "response",
            "created_at": int(time.time()),
            "model": request.get("model"),
            "error": None,
            "incomplete_details": None,
            **_ECHOED,
            **only(request, *_ECHOED),
        }

    def convert(self, chat: Mapping[str, Any]) -> dict[str, Any]:
        """Return the response object for a complete chat completion."""
        self._head |= only(chat, "model")
        self._chat.add_completion(chat)
        return dict(self.end()[-1]["response"])

    def take(self, event: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the events for one chunk."""
        self._head["model"] = event.get("model") or self._head["model"]
        self._chat.add(event)
        self.is_complete = self._chat.finish_reason is not None
        return [*self._begin(), *self._items(final=False)]

    def end(self) -> list[dict[str, Any]]:
        """Return the events that complete the open items and the response."""
        events = [*self._begin(), *self._items(final=True)]
        if reason := _INCOMPLETE.get(self._chat.finish_reason or ""):
            return [*events, self._status("incomplete", incomplete_details={"reason": reason})]
        return [*events, self._status("completed")]

    def _begin(self) -> list[dict[str, Any]]:
        if self._count:
            return []
        return [self._status(kind, status="in_progress", usage=None) for kind in ("created", "in_progress")]

    def _status(self, kind: str, **fields: Any) -> dict[str, Any]:
        state = {"status": kind, "output": list(self._output), "usage": _usage(self._chat.usage)}
        return self._event(kind, response=self._head | state | fields)

    def _items(self, *, final: bool) -> Iterator[dict[str, Any]]:
        for step, block, text in self._chat.steps(final=final):
            if step == "start":
                call = {"custom": "ctc_", "tool_search": "tsc_"}.get(self._tool(block).kind, "fc_")
                self._item_id = {"reasoning": ITEM_PREFIX, "call": call}.get(block.kind, "msg_") + uuid.uuid4().hex
                yield self._event("output_item.added", output_index=block.index, item=self._item(block, done=False))
            events = self._call_events(step, block, text) if block.kind == "call" else _part_events(step, block, text)
            for kind, fields in events:
                yield self._event(kind, item_id=self._item_id, output_index=block.index, **fields)
            if step == "stop":
                self._output.append(item := self._item(block, done=True))
                if self._store:
                    recent_output.put(f"item:{self._item_id}", item)
                yield self._event("output_item.done", output_index=block.index, item=item)

    def _call_events(self, step: str, block: OutputBlock, text: str) -> Iterator[tuple[str, dict[str, Any]]]:
        tool = self._tool(block)
        if tool.kind == "tool_search":
            return
        if tool.kind == "custom":
            if step == "stop":  # the input can only be unwrapped from complete JSON
                yield "custom_tool_call_input.delta", {"delta": _custom_input(block.text)}
                yield "custom_tool_call_input.done", {"input": _custom_input(block.text)}
        elif step == "delta":
            yield "function_call_arguments.delta", {"delta": text}
        elif step == "stop":
            yield "function_call_arguments.done", {"name": tool.name, "arguments": block.text}

    def _tool(self, block: OutputBlock) -> ClientTool:
        return self._tools.get(block.name) or ClientTool(block.name)

    def _item(self, block: OutputBlock, *, done: bool) -> dict[str, Any]:
        text = block.text if done else ""
        parts = [_part(block, text)] if text else []
        if block.kind == "reasoning":
            state = pack_state(block.state) if done else None
            return {"type": "reasoning", "id": self._item_id, "summary": parts, "encrypted_content": state}
        truncated = self._chat.finish_reason in _INCOMPLETE and block is self._chat.blocks[-1]
        if not done:
            status = "in_progress"
        elif truncated:
            status = "incomplete"
        else:
            status = "completed"
        item = {"id": self._item_id, "status": status}
        if block.kind != "call":
            return {"type": "message", **item, "role": "assistant", "content": parts}
        tool = self._tool(block)
        item["call_id"] = block.call_id
        if tool.kind == "tool_search":
            return {"type": "tool_search_call", **item, "execution": "client", "arguments": json_object(text) or {}}
        item |= only(tool._asdict(), "name", "namespace")
        if tool.kind == "custom":
            return {"type": "custom_tool_call", **item, "input": _custom_input(text)}
        return {"type": "function_call", **item, "arguments": text}

    def _event(self, kind: str, **fields: Any) -> dict[str, Any]:
        self._count += 1
        return {"type": f"response.{kind}", "sequence_number": self._count - 1, **fields}


def _part_events(step: str, block: OutputBlock, text: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the type and fields of the events inside a message or reasoning item."""
    part, content, position = "content_part", "output_text" if block.kind == "text" else "refusal", {"content_index": 0}
    if block.kind == "reasoning":
        part, content, position = "reasoning_summary_part", "reasoning_summary_text", {"summary_index": 0}
    logprobs = {"logprobs": block.logprobs if step == "stop" else []} if block.kind == "text" else {}
    if step == "start":
        yield f"{part}.added", {**position, "part": _part(block, "")}
    elif step == "delta":
        yield f"{content}.delta", {**position, **logprobs, "delta": text}
    else:
        yield f"{content}.done", {**position, **logprobs, "refusal" if block.kind == "refusal" else "text": block.text}
        yield f"{part}.done", {**position, "part": _part(block, block.text)}


def _part(block: OutputBlock, text: str) -> dict[str, Any]:
    if block.kind == "text":
        return {"type": "output_text", "text": text, "annotations": [], "logprobs": block.logprobs if text else []}
    return {"type": "refusal", "refusal": text} if block.kind == "refusal" else {"type": "summary_text", "text": text}


def _custom_input(arguments: str) -> str:
    text = (json_object(arguments) or {}).get("input")
    return text if isinstance(text, str) else arguments


def _usage(payload: Mapping[str, Any]) -> dict[str, Any] | None:
    if not payload:
        return None
    prompt, completion = payload.get("prompt_tokens") or 0, payload.get("completion_tokens") or 0
    cache = payload.get("prompt_tokens_details") or {}
    thoughts = (payload.get("completion_tokens_details") or {}).get("reasoning_tokens") or 0
    return {
        "input_tokens": prompt,
        "input_tokens_details": {name: cache.get(name) or 0 for name in ("cached_tokens", "cache_write_tokens")},
        "output_tokens": completion,
        "output_tokens_details": {"reasoning_tokens": thoughts},
        "total_tokens": prompt + completion,
    }
