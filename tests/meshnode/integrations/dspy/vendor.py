"""A model server with OpenAI's and Anthropic's APIs, which records its requests and bills a fixed amount for each."""

from __future__ import annotations

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from meshnode.models.translation import anthropic_to_chat, responses_output, responses_to_chat

PROMPT_TOKENS, COMPLETION_TOKENS = 1000, 10
#: The list price of one response of gpt-4o.
USD = (PROMPT_TOKENS * 2.5 + COMPLETION_TOKENS * 10) / 1e6


class Vendor:
    """Calls the tool `look_up` once if it is offered, and otherwise answers "yes". requests: (path, body) pairs.

    answer: gives the text for a chat request instead.
    """

    def __init__(self, answer=None) -> None:
        self.requests: list[tuple[str, dict[str, Any]]] = []
        self.status = 200
        vendor = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                vendor.requests.append((self.path.rpartition("/v1")[2], body))
                response = (
                    _respond(self.path, body, answer) if vendor.status == 200 else {"error": {"message": "refused"}}
                )
                text = json.dumps(response).encode()
                self.send_response(vendor.status)
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(text)

            def log_message(self, *_: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True)
        self._thread.start()
        self.base = f"http://127.0.0.1:{self._server.server_address[1]}/v1"

    def take(self) -> list[tuple[str, dict[str, Any]]]:
        """Return the requests since the last call."""
        taken, self.requests = self.requests, []
        return taken

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


def _respond(path: str, body: dict[str, Any], answer) -> dict[str, Any]:
    if path.endswith("/responses"):
        return _without_random_ids(responses_output.from_chat(_chat(responses_to_chat.to_chat(body)), body))
    if path.endswith("/messages"):
        return anthropic_to_chat.from_chat(_chat(anthropic_to_chat.to_chat(body)), body)
    return _chat(body, answer)


def _without_random_ids(response: dict[str, Any]) -> dict[str, Any]:
    return {**response, "id": "resp_1", "output": [{**item, "id": "item_1"} for item in response["output"]]}


def _chat(body: dict[str, Any], answer=None) -> dict[str, Any]:
    prompt = json.dumps(body["messages"])
    message: dict[str, Any] = {"role": "assistant"}
    if answer is not None:
        message["content"] = answer(body)
    elif "look_up" in json.dumps(body.get("tools")) and not any(one["role"] == "tool" for one in body["messages"]):
        function = {"name": "look_up", "arguments": '{"word": "why"}'}
        message |= {"content": None, "tool_calls": [{"id": "call_1", "type": "function", "function": function}]}
    elif "<answer>" in prompt:
        message["content"] = "<answer>\nyes\n</answer>"
    elif body.get("response_format") or "JSON object" in prompt:
        message["content"] = '{"answer": "yes"}'
    else:
        message["content"] = "[[ ## answer ## ]]\nyes"
    choice = {"index": 0, "message": message, "finish_reason": "tool_calls" if "tool_calls" in message else "stop"}
    usage = {"prompt_tokens": PROMPT_TOKENS, "completion_tokens": COMPLETION_TOKENS}
    return {
        "id": "x", "object": "chat.completion", "created": 1, "model": body.get("model", ""), "choices": [choice],
        "usage": {**usage, "total_tokens": PROMPT_TOKENS + COMPLETION_TOKENS},
    }  # fmt: skip
