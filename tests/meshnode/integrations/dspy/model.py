"""A deterministic OpenAI-compatible model that counts its requests."""

from __future__ import annotations

import hashlib
import json
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from meshnode.models.embedded import nearest_neighbour, prompt_parsing
from meshnode.models.embedded.prompt_parsing import Message
from meshnode.models.translation import responses_output, responses_to_chat
from meshnode.models.translation.standard_chat import to_standard_chat


class Model:
    """Answers questions by the nearest demonstration, and any other prompt with text derived from its digest.

    An instruction generated that way helps with some of the questions that no demonstration covers.
    """

    def __init__(self) -> None:
        self.asked: Counter[str] = Counter()
        self.latency_s = 0.0
        self.status = 200  # of all responses
        self.in_flight = 0
        self._lock = threading.Lock()
        model = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def do_POST(self) -> None:
                with model._lock:
                    model.in_flight += 1
                try:
                    self._answer()
                finally:
                    with model._lock:
                        model.in_flight -= 1

            def _answer(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                if self.path.endswith("/responses"):  # the API that DSPy calls since 3.5
                    response = responses_output.from_chat(
                        model.answer(to_standard_chat(responses_to_chat.to_chat(body))), body
                    )
                else:
                    response = model.answer(body)
                text = json.dumps(response).encode()
                self.send_response(model.status)
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(text)

            def log_message(self, *_: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)
        self._thread.start()
        self.base = f"http://127.0.0.1:{self._server.server_address[1]}/v1"

    @property
    def total(self) -> int:
        return sum(self.asked.values())

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def answer(self, body: dict[str, Any]) -> dict[str, Any]:
        messages = [Message(m["role"], _text(m["content"])) for m in body["messages"]]
        prompt = messages[-1].text
        with self._lock:
            self.asked[prompt] += 1
        if self.latency_s:
            time.sleep(self.latency_s)
        reply = {"role": "assistant", "content": _generate(messages)}
        count = body.get("n") or 1
        return {
            "id": "x", "object": "chat.completion", "created": 0, "model": body["model"],
            "choices": [{"index": i, "message": reply, "finish_reason": "stop"} for i in range(count)],
            "usage": {"prompt_tokens": len(prompt), "completion_tokens": 1, "total_tokens": len(prompt) + 1},
        }  # fmt: skip


def _generate(messages: list[Message]) -> str:
    prompt = prompt_parsing.read(messages)
    full_text = "\n".join(message.text for message in messages)
    digest = hashlib.sha256(full_text.encode()).hexdigest()[:8]
    if prompt.form == "plain":
        return f"```\nName the thing that is meant, variant {digest}\n```"
    known = {"answer", "reasoning", "plan", "query", "kind"}
    if not set(prompt.defaults) <= known:
        values = dict.fromkeys(prompt.defaults, f"Say what it is, variant {digest}")
        return prompt_parsing.write(prompt, values, f"because of {digest}")
    text = nearest_neighbour.answer(messages)
    if "unknown" in text and "variant" in full_text and int(digest, 16) % 3 == 0:
        return text.replace("unknown", "json")
    return text


def _text(content: Any) -> str:
    return content if isinstance(content, str) else "\n".join(part.get("text", "") for part in content)
