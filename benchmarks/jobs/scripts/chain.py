# /// script
# dependencies = []
# ///
"""Sends prompts that each depend on the previous response: `python chain.py MODEL SEED REQUESTS`."""

import json
import os
import random
import sys
import urllib.request

model, text, requests = sys.argv[1:]
for _ in range(int(requests)):
    messages = [{"role": "user", "content": f"{text} {random.random()}"}]
    body = json.dumps({"model": model, "max_tokens": 50, "messages": messages}).encode()
    with urllib.request.urlopen(f"{os.environ['OPENAI_BASE_URL']}/chat/completions", body) as response:
        text = json.load(response)["choices"][0]["message"]["content"]
