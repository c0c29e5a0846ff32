"""An ordinary DSPy optimization, which knows nothing of meshnode: `python tune.py OPTIMIZER [METRIC_CALLS [SEED]]`.

It shuffles without a seed by default, and its data has duplicates, whose requests race for DSPy's cache.
"""

import random
import sys
import time

import dspy

THREADS = 8


def is_right(example, prediction, trace=None, pred_name=None, pred_trace=None):  # noqa: ARG001 - GEPA passes them
    return float(prediction.team == example.team)


def optimize(name, program, train, validation):
    common = {"metric": is_right, "num_threads": THREADS}
    if name == "simba":
        return dspy.SIMBA(bsize=8, max_steps=2, **common).compile(program, trainset=train)
    if name == "mipro":
        optimizer = dspy.MIPROv2(auto="light", **common)
    elif name == "search":
        optimizer = dspy.BootstrapFewShotWithRandomSearch(num_candidate_programs=4, **common)
    else:
        calls = int(sys.argv[2]) if len(sys.argv) > 2 else 400
        optimizer = dspy.GEPA(max_metric_calls=calls, reflection_lm=dspy.LM("openai/gpt-4o"), **common)
    return optimizer.compile(program, trainset=train, valset=validation)


dspy.configure(lm=dspy.LM("openai/gpt-4o-mini", temperature=1.0))
tickets = [dspy.Example(text=f"About order {n // 2}", team=("billing", "shipping")[n // 2 % 2]) for n in range(120)]
tickets = [ticket.with_inputs("text") for ticket in tickets]
if len(sys.argv) > 3:
    random.seed(sys.argv[3])
random.shuffle(tickets)
began = time.monotonic()
optimize(sys.argv[1], dspy.ChainOfThought("text -> team"), tickets[:80], tickets[80:]).save("best.json")
print(f"took {time.monotonic() - began:.3f} s")
