"""Asks an OpenAI-compatible model over HTTP: one pooled client for all of a worker's threads, with retries."""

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
    """The endpoint did not answer; the message says which, how, and what to check."""


class Model:
    """A chat model at `base` ("http://host:port/v1"); the defaults come from LM_BASE, LM_KEY and LM_MODEL.

    Safe for many threads: httpx.Client is, and there is no other state.
    """

    def __init__(self, base: str | None = None, *, key: str | None = None, name: str | None = None) -> None:
        given = base or os.environ.get("LM_BASE")
        if not given:
            raise ModelError("no model to ask: start one with `meshnode lm serve` and set LM_BASE to what it prints")
        self._url = given.rstrip("/") + "/chat/completions"
        self._name = name or os.environ.get("LM_MODEL", "tiny")
        self._client = httpx.Client(
            headers={"Authorization": f"Bearer {key or os.environ.get('LM_KEY', 'none')}"},
            timeout=httpx.Timeout(60.0, connect=5.0),
            limits=httpx.Limits(max_connections=256, max_keepalive_connections=256),
        )

    def ask(self, prompt: str) -> str:
        """The answer to one user message, at temperature 0.

        Waits and asks again on 429 (as long as Retry-After says), on 5xx and on a broken connection (backing off);
        raises ModelError on any other status, after ATTEMPTS tries, and for an answer without text.
        """
        body = {"model": self._name, "messages": [{"role": "user", "content": prompt}], "temperature": 0}
        said, wait_s = "", 0.0
        for attempt in range(ATTEMPTS):
            time.sleep(wait_s)
            wait_s = min(MAX_WAIT_S, 0.05 * 2**attempt * random.uniform(1.0, 1.5))
            try:
                reply = self._client.post(self._url, json=body)
            except httpx.TransportError as error:
                said = f"{type(error).__name__}: {error}"
                continue
            if reply.status_code == 200:
                asked, said_back = _tokens(reply)
                usage.count(self._name, prompt_tokens=asked, completion_tokens=said_back)
                return _content(reply)
            said = f"{reply.status_code}: {_message(reply)}"
            if reply.status_code == 429:
                wait_s = min(MAX_WAIT_S, _retry_after_s(reply, wait_s))
            elif reply.status_code < 500:
                usage.count(self._name, error=said)
                raise ModelError(f"{self._url} refused with {said}; check LM_BASE, LM_KEY and LM_MODEL")
        usage.count(self._name, error=said)
        raise ModelError(f"{self._url} did not answer in {ATTEMPTS} tries, the last with {said}")

    def close(self) -> None:
        """Close the pooled connections."""
        self._client.close()


def _content(reply: httpx.Response) -> str:
    """The answer's text. Raises ModelError if there is none: a refusal, or a length that was used up before it."""
    try:
        choice = reply.json()["choices"][0]
        message = choice["message"]
        content = message["content"]
        if isinstance(content, list):  # some endpoints answer in parts
            content = "".join(part.get("text") or "" for part in content)
    except (ValueError, KeyError, IndexError, TypeError, AttributeError):
        raise ModelError(f"{reply.url} answered 200, but not with a chat completion: {reply.text[:200]!r}") from None
    if message.get("refusal"):
        raise ModelError(f"the model refused: {message['refusal']}")
    if content:
        return str(content)
    match choice.get("finish_reason"):
        case "length":
            raise ModelError(
                "the model's answer was cut off before it began; allow more tokens, or ask for less thought"
            )
        case "content_filter":
            raise ModelError("the endpoint's filter held the answer back")
        case "tool_calls" | "function_call":
            raise ModelError("the model called a tool instead of answering")
    if content is None:
        raise ModelError("the model answered nothing; ask it again, or another")
    return ""


def _tokens(reply: httpx.Response) -> tuple[int, int]:
    try:
        told = reply.json()["usage"]
        return int(told["prompt_tokens"]), int(told["completion_tokens"])
    except (ValueError, KeyError, TypeError):
        return 0, 0  # not all endpoints tell


def _message(reply: httpx.Response) -> str:
    try:
        return str(reply.json()["error"]["message"])
    except (ValueError, KeyError, TypeError):
        return reply.text[:200]


def _retry_after_s(reply: httpx.Response, default_s: float) -> float:
    """What the endpoint asks for: milliseconds, seconds, or a date (RFC 9110, 10.2.3)."""
    exact, told = reply.headers.get("retry-after-ms"), reply.headers.get("retry-after", "")
    try:
        if exact:
            return max(0.0, float(exact) / 1000.0)
        if told.strip().isdecimal():
            return float(told)
        return max(0.0, parsedate_to_datetime(told).timestamp() - time.time())
    except (TypeError, ValueError, OverflowError):
        return default_s
