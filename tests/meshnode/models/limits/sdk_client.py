"""A user's program that calls models from threads, with the vendors' SDKs. Gemini is called over plain HTTP.

Each input line describes a batch of concurrent requests. The program prints a JSON line when a stream's first piece of
output arrives, and one with each request's whole result.
"""

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from types import SimpleNamespace

import httpx

SCHEMA = {"type": "object", "properties": {"text": {"type": "string"}}}
FUNCTION = {"name": "report", "parameters": SCHEMA}
TIMEOUT_S = 300
PRINTING = threading.Lock()


@cache
def shared_client(api):
    if api == "gemini":
        return httpx.Client(timeout=TIMEOUT_S)
    if api == "messages":
        from anthropic import Anthropic as Client
    else:
        from openai import OpenAI as Client
    return Client(api_key="made-up", max_retries=0, timeout=TIMEOUT_S)


def present(**fields):
    return {name: value for name, value in fields.items() if value}


def create(resource, batch, **fields):
    """Yield a stream's events, or the one whole response."""
    response = resource.create(model=batch.model, **present(stream=batch.is_stream, **fields))
    for event in response if batch.is_stream else [response]:
        yield event.to_dict()


def chat(client, batch, prompt):
    return create(
        client.with_options(base_url=f"{batch.url}/v1", api_key=batch.key).chat.completions,
        batch,
        messages=[{"role": "user", "content": prompt}],
        max_tokens=batch.limit,
        tools=batch.has_tools and [{"type": "function", "function": FUNCTION}],
        stream_options=batch.is_stream and {"include_usage": True},
    )


def responses(client, batch, prompt):
    return create(
        client.with_options(base_url=f"{batch.url}/v1", api_key=batch.key).responses,
        batch,
        input=prompt,
        max_output_tokens=batch.limit,
        tools=batch.has_tools and [{"type": "function", **FUNCTION}],
    )


def messages(client, batch, prompt):
    return create(
        client.with_options(base_url=batch.url, api_key=batch.key).messages,
        batch,
        messages=[{"role": "user", "content": prompt}],
        max_tokens=batch.limit,
        tools=batch.has_tools and [{"name": FUNCTION["name"], "input_schema": SCHEMA}],
    )


def gemini(client, batch, prompt):
    body = present(
        contents=[{"role": "user", "parts": [{"text": prompt}]}],
        generationConfig=present(maxOutputTokens=batch.limit),
        tools=batch.has_tools and [{"functionDeclarations": [FUNCTION]}],
    )
    method = "streamGenerateContent?alt=sse" if batch.is_stream else "generateContent"
    url = f"{batch.url}/v1beta/models/{batch.model}:{method}"
    with client.stream("POST", url, json=body, headers={"x-goog-api-key": batch.key}) as response:
        if response.is_error:
            raise RuntimeError(response.status_code, json.loads(response.read()))
        if batch.is_stream:
            yield from (json.loads(line[5:]) for line in response.iter_lines() if line.startswith("data:"))
        else:
            yield json.loads(response.read())


APIS = {"chat": chat, "responses": responses, "messages": messages, "gemini": gemini}


def report(kind, prompt, value=None):
    with PRINTING:
        print(json.dumps([kind, prompt, value]), flush=True)


def send(client, batch, prompt):
    events = []
    awaits_output = batch.is_stream
    try:
        for event in APIS[batch.api](client, batch, prompt):
            events.append(event)
            if awaits_output and any(output in str(event) for output in ("a a a", "Thinking.")):
                awaits_output = False
                report("first piece", prompt)
    except Exception as error:
        report("error", prompt, repr(error))
    else:
        report("answer", prompt, events)


def main():
    for line in sys.stdin:
        batch = SimpleNamespace(**json.loads(line))
        with ThreadPoolExecutor(len(batch.prompts)) as pool:
            list(pool.map(partial(send, shared_client(batch.api), batch), batch.prompts))


if __name__ == "__main__":
    main()
