"""Asks Claude through its SDK, with the model's longest output: script.py PROMPTS THREADS [stream]."""

import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import anthropic

client = anthropic.Anthropic(timeout=600)


def words_in_answer(prompt):
    request = {"model": "claude-sonnet-4-5", "max_tokens": 64_000, "messages": [{"role": "user", "content": prompt}]}
    if "stream" not in sys.argv:
        return len(client.messages.create(**request).content[0].text.split())
    with client.messages.stream(**request) as stream:
        return len("".join(stream.text_stream).split())


rows = [json.loads(line) for line in Path(sys.argv[1]).read_text().splitlines()]
began = time.monotonic()
with ThreadPoolExecutor(int(sys.argv[2])) as pool:
    answers = list(pool.map(words_in_answer, [row["question"] for row in rows]))
print(f"took {time.monotonic() - began:.3f} s")
assert answers == [int(row["answer"]) for row in rows], "an answer is incomplete"
