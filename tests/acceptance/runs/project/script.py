"""A user's script: `script.py WORK PAYER [TOPIC]` does some work, and writes its outcome to result.json.

Each prompt begins with PAYER, by which the vendor attributes its bill. No outcome depends on it.
"""

import json
import os
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

EXAMPLES = 24
OPTIONS = {
    "evaluation": {"metric": "exact"},
    "map": {"metric": "(none)"},
    "optimization": {"metric": "exact", "strategy": "random", "max_trials": 3, "max_demos": 2},
    "selection": {"metric": "exact", "k": 2, "runs": 40},
}


def examples(payer):
    return [{"question": f"{payer} {number}", "answer": f"a{number}"} for number in range(EXAMPLES)]


def complete(prompt):
    body = {"model": "gpt", "max_tokens": 2, "messages": [{"role": "user", "content": prompt}]}
    headers = {"content-type": "application/json", "authorization": f"Bearer {os.environ['OPENAI_API_KEY']}"}
    url = f"{os.environ['OPENAI_BASE_URL']}/chat/completions"
    with urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers)) as response:
        return json.load(response)["choices"][0]["message"]["content"]


def send_requests(payer, topic="0"):
    prompts = [f"{payer} {int(topic) * EXAMPLES + number}|" for number in range(EXAMPLES)]
    with ThreadPoolExecutor(2) as pool:
        return {"answers": list(pool.map(complete, prompts))}


def run_on_mesh(work, payer, code="deployed"):
    from app import app

    import meshnode

    with meshnode.connect(app=app if code == "shipped" else None) as mesh:
        start = {"optimization": mesh.optimize, "selection": mesh.demos.select}.get(work, mesh.evaluate)
        result = start("qa", examples(payer), **OPTIONS[work])
    if hasattr(result, "results"):
        return {"score": result.score, "answers": [row.error or row.prediction["answer"] for row in result.results]}
    return {"score": result.score}


if __name__ == "__main__":
    work, *arguments = sys.argv[1:]
    outcome = send_requests(*arguments) if work == "requests" else run_on_mesh(work, *arguments)
    Path("result.json").write_text(json.dumps(outcome))
