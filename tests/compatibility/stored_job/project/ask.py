"""Sends requests that depend on the job's seed, from threads, with equal bodies and with a field that is ignored."""

import json
import os
import random
import urllib.request
from concurrent.futures import ThreadPoolExecutor


def ask(text, **fields):
    body = json.dumps({"model": "small", "messages": [{"role": "user", "content": text}], **fields}).encode()
    with urllib.request.urlopen(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body) as response:
        return response.read().decode()


responses = [ask(f"draw {random.random()}", user="me"), ask("stream", stream=True)]
responses += ThreadPoolExecutor(3).map(ask, ["equal"] * 3)
print(json.dumps(responses))
