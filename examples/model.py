"""Client for an OpenAI-compatible endpoint, with retries and a connection pool shared between threads."""

from __future__ import annotations

import os
import random
import time
from email.utils import parsedate_to_datetime

from meshnode import usage

try:
    import httpx
except ModuleNotFoundError:
    raise ModuleNotFoundError("the examples need httpx: pip install '.[examples]'") from None

ATTEMPTS = 8
MAX_WAIT_S = 10.0


class ModelError(Exception):
    """A model request failed."""


class Model:
    """A chat model at `base` ("http://host:port/v1"); the defaults come from LM_BASE, LM_KEY and LM_MODEL.

    Safe for many threads: httpx.Client is, and there is no other state.
    """

    def __init__(self, base: str | None = None, *, key: str | None = None, name: str | None = None) -> None:
        given = base or os.environ.get("LM_BASE")
        if not given:
            raise ModelError("no model configured: start one with `meshnode lm serve` and set LM_BASE to its URL")
        self._url = given.rstrip("/") + "/chat/completions"
        self._name = name or os.environ.get("LM_MODEL", "tiny")
        self._client = httpx.Client(
            headers={"Authorization": f"Bearer {key or os.environ.get('LM_KEY', 'none')}"},
            timeout=httpx.Timeout(60.0, connect=5.0),
            limits=httpx.Limits(max_connections=256, max_keepalive_connections=256),
        )

    def ask(self, prompt: str) -> str:
        """Send one user message at temperature 0 and return the response text.

        Retries 429 responses after Retry-After, and 5xx and connection errors with backoff. Raises ModelError on any
        other error status, after ATTEMPTS attempts, or if the response has no text.
        """
        body = {"model": self._name, "messages": [{"role": "user", "content": prompt}], "temperature": 0}
        last_error, wait_s = "", 0.0
        for attempt in range(ATTEMPTS):
            time.sleep(wait_s)
            wait_s = min(MAX_WAIT_S, 0.05 * 2**attempt * random.uniform(1.0, 1.5))
            try:
                reply = self._client.post(self._url, json=body)
            except httpx.TransportError as error:
                last_error = f"{type(error).__name__}: {error}"
                continue
            if reply.status_code == 200:
                prompt_tokens, completion_tokens = _tokens(reply)
                usage.count(self._name, prompt_tokens=prompt_tokens, completion_tokens=completion_tokens)
                return _content(reply)
            last_error = f"{reply.status_code}: {_message(reply)}"
            if reply.status_code == 429:
                wait_s = min(MAX_WAIT_S, _retry_after_s(reply, wait_s))
            elif reply.status_code < 500:
                usage.count(self._name, error=last_error)
                raise ModelError(f"{self._url} returned {last_error}; check LM_BASE, LM_KEY and LM_MODEL")
        usage.count(self._name, error=last_error)
        raise ModelError(f"{self._url} failed after {ATTEMPTS} attempts; last error: {last_error}")

    def close(self) -> None:
        """Close the pooled connections."""
        self._client.close()


def _content(reply: httpx.Response) -> str:
    """Return the response text. Raises ModelError if there is none, e.g. after a refusal."""
    try:
        choice = reply.json()["choices"][0]
        message = choice["message"]
        content = message["content"]
        if isinstance(content, list):  # some endpoints return content parts
            content = "".join(part.get("text") or "" for part in content)
    except ValueError, KeyError, IndexError, TypeError, AttributeError:
        raise ModelError(f"{reply.url} returned 200 without a chat completion: {reply.text[:200]!r}") from None
    if message.get("refusal"):
        raise ModelError(f"the model refused: {message['refusal']}")
    if content:
        return str(content)
    match choice.get("finish_reason"):
        case "length":
            raise ModelError(
                "the model hit the token limit before producing text; raise the limit or lower the reasoning effort"
            )
        case "content_filter":
            raise ModelError("the endpoint's content filter blocked the response")
        case "tool_calls" | "function_call":
            raise ModelError("the model called a tool instead of answering")
    if content is None:
        raise ModelError("the model returned no content; retry or use another model")
    return ""


def _tokens(reply: httpx.Response) -> tuple[int, int]:
    try:
        reported = reply.json()["usage"]
        return int(reported["prompt_tokens"]), int(reported["completion_tokens"])
    except ValueError, KeyError, TypeError:
        return 0, 0  # not all endpoints report usage


def _message(reply: httpx.Response) -> str:
    try:
        return str(reply.json()["error"]["message"])
    except ValueError, KeyError, TypeError:
        return reply.text[:200]


def _retry_after_s(reply: httpx.Response, default_s: float) -> float:
    """Return the retry delay from a header in milliseconds, seconds or date form (RFC 9110, 10.2.3)."""
    exact, reported = reply.headers.get("retry-after-ms"), reply.headers.get("retry-after", "")
    try:
        if exact:
            return max(0.0, float(exact) / 1000.0)
        if reported.strip().isdecimal():
            return float(reported)
        return max(0.0, parsedate_to_datetime(reported).timestamp() - time.time())
    except TypeError, ValueError, OverflowError:
        return default_s
