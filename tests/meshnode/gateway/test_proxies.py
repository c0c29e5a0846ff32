"""Clients behind an HTTP proxy connect to the gateway directly."""

from __future__ import annotations

import pytest

from meshnode.models.gateway_address import past_proxies
from tests.meshnode.gateway.conftest import Served
from tests.meshnode.gateway.vendors import TEXT
from tests.support.lazy import openai


@pytest.fixture(autouse=True)
def behind_a_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "all_proxy", "ALL_PROXY", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HTTP_PROXY", "http://127.0.0.1:9")  # nothing listens there


def test_clients_bypass_the_proxy(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    def send() -> str | None:
        with openai.OpenAI(base_url=served.reach.base, api_key=served.reach.key, max_retries=0) as client:
            question = [{"role": "user", "content": "Say hello."}]
            return client.chat.completions.create(model="small", messages=question).choices[0].message.content

    with pytest.raises(openai.APIConnectionError):
        send()
    for name, value in served.reach.environment.items():
        monkeypatch.setenv(name, value)
    assert send() == TEXT


def test_existing_no_proxy_entries_are_preserved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_PROXY", "intranet, 127.0.0.1")
    assert past_proxies("host-a")["no_proxy"] == "intranet,127.0.0.1,localhost,::1,host-a"
    monkeypatch.setenv("NO_PROXY", "*")
    assert past_proxies("host-a") == {}
    monkeypatch.delenv("HTTP_PROXY")
    monkeypatch.delenv("NO_PROXY")
    assert past_proxies("host-a") == {}
