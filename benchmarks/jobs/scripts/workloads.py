"""Five ordinary uses of DSPy, which know nothing of discounts: `workloads.py WORKLOAD MODEL THREADS EXAMPLES`."""

import json
import random
import sys
from pathlib import Path

import dspy

workload, model, threads, count = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
random.seed(0)


def text(seed, tokens):
    rng = random.Random(seed)
    return " ".join(str(rng.randrange(100, 1000)) for _ in range(tokens))


def search(query: str) -> str:
    """Search earlier tickets."""
    return text(query, 400)


def metric(example, prediction, trace=None, pred_name=None, pred_trace=None):  # noqa: ARG001
    return float(example.team == prediction.team)


dspy.configure(lm=dspy.LM(model), num_threads=threads)
teams = ("billing", "shipping")
tickets = [dspy.Example(ticket=text(n, 300), team=teams[n % 2]).with_inputs("ticket") for n in range(2 * count)]
data = {"trainset": tickets[:count], "valset": tickets[count:]}
signature = dspy.Signature("ticket -> team", text("instructions", 150))
program = dspy.ReAct(signature, [search]) if workload == "react" else dspy.ChainOfThought(signature)
if workload == "gepa":
    program = dspy.GEPA(metric=metric, auto="light", reflection_lm=dspy.settings.lm).compile(program, **data)
elif workload == "mipro":
    program = dspy.MIPROv2(metric=metric, auto="light").compile(program, **data)
elif workload == "search":
    program = dspy.BootstrapFewShotWithRandomSearch(metric=metric).compile(program, **data)
result = dspy.Evaluate(devset=data["valset"], metric=metric, max_errors=1)(program)
outcome = {"program": program.dump_state(), "teams": [prediction.team for _, prediction, _ in result.results]}
Path("outcome.json").write_text(json.dumps(outcome, default=str))
