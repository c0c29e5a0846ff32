"""The mock vendor's requests and responses in each API format. No I/O."""

from __future__ import annotations

import json
import re
from abc import ABC, abstractmethod
from typing import Any

Json = dict[str, Any]

TOOL = "report"
DEFAULT_TOKENS = 20  # of the answer to a prompt that names no length


class Generation(ABC):
    """One request and its output: a text, or the JSON arguments of a tool call if the request has tools.

    hides_cut_tool_calls: report a tool call that the limit has cut as complete.
    """

    prompt_field = "messages"

    def __init__(self, path: str, body: Json, *, hides_cut_tool_calls: bool) -> None:
        self.body = body
        self.model = body.get("model") or path.rpartition("/")[2].partition(":")[0]
        self.is_stream = bool(body.get("stream")) or ":streamGenerateContent" in path
        self.is_tool_call = bool(body.get("tools"))
        prompt = json.dumps(body[self.prompt_field])
        lengths = re.findall(r"(\d+) tokens", prompt)
        needed = int(lengths[-1]) if lengths else DEFAULT_TOKENS
        self.input_tokens = len(prompt) // 4
        self.output_tokens = min(needed, self.limit or needed)
        self.is_cut = self.output_tokens < needed
        self.reports_cut = self.is_cut and not (self.is_tool_call and hides_cut_tool_calls)
        tokens = ["a "] * needed
        if self.is_tool_call:
            tokens[0] = '{"text": "a '
            tokens[-1] += '"}'
        self.tokens = tokens[: self.output_tokens]
        self.text = "".join(self.tokens)

    @property
    def limit(self) -> int | None:
        """The request's output limit."""
        return self.body.get("max_completion_tokens") or self.body.get("max_tokens")

    @property
    def rate_tokens(self) -> int:
        """The tokens that count against a rate limit. OpenAI's APIs count the output limit, used or not."""
        return self.input_tokens + (self.limit or 0)

    @property
    def arguments(self) -> Json:
        """The tool call's parsed arguments."""
        return {} if self.is_cut else json.loads(self.text)

    def error(self, status: int, message: str) -> Json:
        """Return the body of a 400 for the context window, or of a 429."""
        if status == 429:
            return {"error": {"message": message, "type": "tokens", "code": "rate_limit_exceeded"}}
        return {"error": {"message": message, "type": "invalid_request_error", "code": "context_length_exceeded"}}

    @abstractmethod
    def whole(self) -> Json:
        """Return the response that is not streamed."""

    @abstractmethod
    def opening(self) -> str:
        """Return the events before any output."""

    @abstractmethod
    def delta(self, text: str) -> str:
        """Return the event for a piece of output."""

    @abstractmethod
    def closing(self) -> str:
        """Return the events after all output."""


class Chat(Generation):
    """OpenAI's Chat Completions API."""

    def whole(self) -> Json:
        choice = {"index": 0, "message": self._message(self.text), "finish_reason": self._reason()}
        return self._completion("chat.completion", choices=[choice], usage=self._usage())

    def opening(self) -> str:
        return self._chunk(self._message("", index=0))

    def delta(self, text: str) -> str:
        call = {"index": 0, "function": {"arguments": text}}
        return self._chunk({"tool_calls": [call]} if self.is_tool_call else {"content": text})

    def closing(self) -> str:
        events = self._chunk({}, self._reason())
        if self.body.get("stream_options", {}).get("include_usage"):
            events += _data(self._completion("chat.completion.chunk", choices=[], usage=self._usage()))
        return events + "data: [DONE]\n\n"

    def _message(self, text: str, **call_fields: int) -> Json:
        if not self.is_tool_call:
            return {"role": "assistant", "content": text}
        call = {"id": "call_1", "type": "function", "function": {"name": TOOL, "arguments": text}, **call_fields}
        return {"role": "assistant", "content": None, "tool_calls": [call]}

    def _chunk(self, delta: Json, reason: str | None = None) -> str:
        choice = {"index": 0, "delta": delta, "finish_reason": reason}
        return _data(self._completion("chat.completion.chunk", choices=[choice]))

    def _completion(self, kind: str, **fields: Any) -> Json:
        return {"id": "chatcmpl-1", "object": kind, "created": 1, "model": self.model, **fields}

    def _reason(self) -> str:
        return "length" if self.reports_cut else "tool_calls" if self.is_tool_call else "stop"

    def _usage(self) -> Json:
        total = self.input_tokens + self.output_tokens
        return {"prompt_tokens": self.input_tokens, "completion_tokens": self.output_tokens, "total_tokens": total}


class Responses(Generation):
    """OpenAI's Responses API, whose responses repeat the request's output limit."""

    prompt_field = "input"

    @property
    def limit(self) -> int | None:
        return self.body.get("max_output_tokens")

    def whole(self) -> Json:
        total = self.input_tokens + self.output_tokens
        return self._response(
            status="incomplete" if self.reports_cut else "completed",
            incomplete_details={"reason": "max_output_tokens"} if self.reports_cut else None,
            output=[self._item(self.text)],
            usage={"input_tokens": self.input_tokens, "output_tokens": self.output_tokens, "total_tokens": total},
        )

    def opening(self) -> str:
        created = _event("response.created", response=self._response(status="in_progress", output=[]))
        return created + _event("response.output_item.added", output_index=0, item=self._item(""))

    def delta(self, text: str) -> str:
        if self.is_tool_call:
            return _event("response.function_call_arguments.delta", item_id="fc_1", output_index=0, delta=text)
        return _event("response.output_text.delta", item_id="msg_1", output_index=0, content_index=0, delta=text)

    def closing(self) -> str:
        response = self.whole()
        done = _event("response.output_item.done", output_index=0, item=self._item(self.text))
        return done + _event(f"response.{response['status']}", response=response)

    def _response(self, **fields: Any) -> Json:
        return {"id": "resp_1", "object": "response", "model": self.model, "max_output_tokens": self.limit, **fields}

    def _item(self, text: str) -> Json:
        if self.is_tool_call:
            return {"type": "function_call", "id": "fc_1", "call_id": "call_1", "name": TOOL, "arguments": text}
        part = {"type": "output_text", "text": text, "annotations": []}
        return {"type": "message", "id": "msg_1", "role": "assistant", "content": [part]}


class Messages(Generation):
    """Anthropic's Messages API, whose rate limits count the actual output."""

    @property
    def rate_tokens(self) -> int:
        return self.input_tokens + self.output_tokens

    def error(self, status: int, message: str) -> Json:
        kind = "rate_limit_error" if status == 429 else "invalid_request_error"
        return {"type": "error", "error": {"type": kind, "message": message}}

    def whole(self) -> Json:
        content = {"input": self.arguments} if self.is_tool_call else {"text": self.text}
        return self._message([self._empty_block() | content], self.output_tokens) | self._stop()

    def opening(self) -> str:
        start = _event("message_start", message=self._message([], 1))
        return start + _event("content_block_start", index=0, content_block=self._empty_block())

    def delta(self, text: str) -> str:
        if self.is_tool_call:
            return _event("content_block_delta", index=0, delta={"type": "input_json_delta", "partial_json": text})
        return _event("content_block_delta", index=0, delta={"type": "text_delta", "text": text})

    def closing(self) -> str:
        end = _event("message_delta", delta=self._stop(), usage={"output_tokens": self.output_tokens})
        return _event("content_block_stop", index=0) + end + _event("message_stop")

    def _message(self, content: list[Json], output_tokens: int) -> Json:
        message = {"id": "msg_1", "type": "message", "role": "assistant", "model": self.model, "content": content}
        return message | {"usage": {"input_tokens": self.input_tokens, "output_tokens": output_tokens}}

    def _empty_block(self) -> Json:
        if self.is_tool_call:
            return {"type": "tool_use", "id": "toolu_1", "name": TOOL, "input": {}}
        return {"type": "text", "text": ""}

    def _stop(self) -> Json:
        reason = "max_tokens" if self.reports_cut else "tool_use" if self.is_tool_call else "end_turn"
        return {"stop_reason": reason, "stop_sequence": None}


class Gemini(Generation):
    """Gemini's generateContent, whose rate limits count only input. A tool call comes whole, in the last event."""

    prompt_field = "contents"

    @property
    def limit(self) -> int | None:
        config: Json = self.body.get("generationConfig", {})
        return config.get("maxOutputTokens")

    @property
    def rate_tokens(self) -> int:
        return self.input_tokens

    def error(self, status: int, message: str) -> Json:
        kind = "RESOURCE_EXHAUSTED" if status == 429 else "INVALID_ARGUMENT"
        return {"error": {"code": status, "message": message, "status": kind}}

    def whole(self) -> Json:
        return self._last(self.text)

    def opening(self) -> str:
        return ""

    def delta(self, text: str) -> str:
        return _data(self._response({"text": "Thinking. ", "thought": True} if self.is_tool_call else {"text": text}))

    def closing(self) -> str:
        return _data(self._last(""))

    def _last(self, text: str) -> Json:
        part: Json = {"functionCall": {"name": TOOL, "args": self.arguments}} if self.is_tool_call else {"text": text}
        usage = {"promptTokenCount": self.input_tokens, "candidatesTokenCount": self.output_tokens}
        usage["totalTokenCount"] = self.input_tokens + self.output_tokens
        reason = "MAX_TOKENS" if self.reports_cut else "STOP"
        return self._response(part, finishReason=reason) | {"usageMetadata": usage}

    def _response(self, part: Json, **fields: str) -> Json:
        candidate = {"index": 0, "content": {"role": "model", "parts": [part]}, **fields}
        return {"candidates": [candidate], "modelVersion": self.model}


_BY_SUFFIX: dict[str, type[Generation]] = {
    "/chat/completions": Chat,
    "/responses": Responses,
    "/messages": Messages,
    ":generateContent": Gemini,
    ":streamGenerateContent": Gemini,
}


def format_of(path: str) -> type[Generation] | None:
    """Return the API format that a path serves, if any."""
    return next((one for suffix, one in _BY_SUFFIX.items() if path.endswith(suffix)), None)


def _data(body: Json) -> str:
    return f"data: {json.dumps(body)}\n\n"


def _event(kind: str, **fields: Any) -> str:
    return f"event: {kind}\n{_data({'type': kind, **fields})}"
