"""A user's script: `script.py WORK PAYER HOW` does some work, and writes its outcome to result.json.

HOW is the topic of plain requests, the kind of child that sends them, or the way to run other work.

Each prompt begins with PAYER, by which the vendor attributes its bill. No outcome depends on it.
"""

import json
import os
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

EXAMPLES = 24
TASK_TIMEOUT_S = 600  # the vendor holds requests until all runs have started, which can take minutes under load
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

    options = {**OPTIONS[work], "task_timeout_s": TASK_TIMEOUT_S}
    with meshnode.connect(app=app if code == "shipped" else None) as mesh:
        if code == "detached":
            start = {"optimization": mesh.detached.optimize, "selection": mesh.detached.select_demos}
            result = start.get(work, mesh.detached.evaluate)("qa", examples(payer), **options).wait()
        else:
            start = {"optimization": mesh.optimize, "selection": mesh.demos.select}
            result = start.get(work, mesh.evaluate)("qa", examples(payer), **options)
    if hasattr(result, "results"):
        return {"score": result.score, "answers": [row.error or row.prediction["answer"] for row in result.results]}
    return {"score": result.score}


def send_from_child(kind, payer):
    """Return the outcome of `send_requests` in a job, or in a sweep of one."""
    import meshnode

    with meshnode.connect() as mesh:
        if kind == "job":
            job = mesh.jobs.submit(["script.py", "requests", payer, "0"])
        else:
            sweep = mesh.jobs.sweep(["script.py", "requests", payer, "{topic}"], each={"topic": [0]})
            job = mesh.jobs.get(sweep.wait().members[0].run)
        job.wait()
        return json.loads(job.download(os.environ["TMPDIR"])["result.json"].read_text())


def main(work, payer, how="0"):
    if work != "requests":
        return run_on_mesh(work, payer, how)
    return send_requests(payer, how) if how.isdecimal() else send_from_child(how, payer)


if __name__ == "__main__":
    Path("result.json").write_text(json.dumps(main(*sys.argv[1:])))
