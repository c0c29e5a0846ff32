"""Unmodified vendor clients against a real node's gateway, with and without streaming.

LiteLLM takes seconds to import, so it is tested with DSPy.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator

import pytest

from tests.meshnode.gateway.conftest import Served
from tests.meshnode.gateway.vendors import TEXT, WORDS
from tests.support.lazy import anthropic, openai

MESSAGES = [{"role": "user", "content": "Say hello."}]


@pytest.fixture(scope="module")
def of_openai(served: Served) -> Iterator[openai.OpenAI]:
    with openai.OpenAI(base_url=served.reach.base, api_key=served.reach.key, max_retries=0) as client:
        yield client


@pytest.fixture(scope="module")
def of_anthropic(served: Served) -> Iterator[anthropic.Anthropic]:
    base = served.reach.base.removesuffix("/v1")
    with anthropic.Anthropic(base_url=base, api_key=served.reach.key, max_retries=0) as client:
        yield client


def test_openai_chats(of_openai: openai.OpenAI, served: Served) -> None:
    response = of_openai.chat.completions.create(model="small", messages=MESSAGES, extra_body={"never_heard_of": 1})
    assert response.choices[0].message.content == TEXT
    assert response.usage.total_tokens == 11
    assert served.server.asked[-1].json == {"model": "org/tiny", "messages": MESSAGES, "never_heard_of": 1}
    assert served.reach.key not in str(served.server.asked[-1].headers)


def test_openai_streams(of_openai: openai.OpenAI) -> None:
    options = {"include_usage": True}
    chunks = list(
        of_openai.chat.completions.create(model="small", messages=MESSAGES, stream=True, stream_options=options)
    )
    assert [chunk.choices[0].delta.content for chunk in chunks[:2]] == list(WORDS)
    assert chunks[-1].usage.total_tokens == 11


def test_openai_embeddings_responses_and_model_list(of_openai: openai.OpenAI) -> None:
    vectors = of_openai.embeddings.create(model="small", input=["one", "three"])
    assert [one.embedding for one in vectors.data] == [[3.0, 1.0], [5.0, 1.0]]
    assert of_openai.responses.create(model="small", input="Say hello.").output_text == TEXT
    events = list(of_openai.responses.create(model="small", input="Say hello.", stream=True))
    assert [event.delta for event in events if event.type == "response.output_text.delta"] == list(WORDS)
    assert events[-1].response.output_text == TEXT
    assert [model.id for model in of_openai.models.list()][-1:] == ["small"]


def test_anthropic_chats_streams_and_lists_models(of_anthropic: anthropic.Anthropic) -> None:
    response = of_anthropic.messages.create(model="small", messages=MESSAGES, max_tokens=9)
    assert (response.content[0].text, response.usage.output_tokens) == (TEXT, 2)
    with of_anthropic.messages.stream(model="small", messages=MESSAGES, max_tokens=9) as stream:
        assert list(stream.text_stream) == list(WORDS)
    assert [model.id for model in of_anthropic.models.list()][-1:] == ["small"]


def test_clients_raise_their_native_errors(
    of_openai: openai.OpenAI, of_anthropic: anthropic.Anthropic, served: Served
) -> None:
    with pytest.raises(openai.NotFoundError, match=r"did you mean 'small'\?.* available: faulty-0") as unknown:
        of_openai.chat.completions.create(model="smal", messages=MESSAGES)
    assert unknown.value.code == "model_not_found"
    with pytest.raises(anthropic.NotFoundError, match="did you mean 'small'"):
        of_anthropic.messages.create(model="smal", messages=MESSAGES, max_tokens=9)
    for client, error_type in ((of_openai, openai.AuthenticationError), (of_anthropic, anthropic.AuthenticationError)):
        with pytest.raises(error_type, match="meshnode models env"):
            client.with_options(api_key="wrong").models.list()


def test_curl_needs_nothing_but_the_address_and_the_key(served: Served) -> None:
    def curl(**more: object) -> str:
        body = json.dumps({"model": "small", "messages": MESSAGES, **more})
        command = ["curl", "-sSN", f"{served.reach.base}/chat/completions", "-d", body]
        key = ["-H", f"Authorization: Bearer {served.reach.key}"]
        return subprocess.run([*command, *key], capture_output=True, text=True, check=True, timeout=60).stdout

    assert json.loads(curl())["choices"][0]["message"]["content"] == TEXT
    assert curl(stream=True).splitlines()[-2] == "data: [DONE]"
