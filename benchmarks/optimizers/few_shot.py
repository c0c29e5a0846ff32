"""Compares the demos that our strategies find with free ones and with DSPy's optimizers, on two public data sets.

    python -m benchmarks.optimizers.few_shot --data DIRECTORY

DIRECTORY holds banking77/train.csv and test.csv (`banking_data` of PolyAI-LDN/task-specific-datasets, CC BY 4.0), and
clinc150/data_full.json (`data` of clinc/oos-eval, CC BY 3.0). The strategies were developed on Banking77 only.

Each seed draws 1,000 training, 100 validation and 1,540 test examples, and each method picks up to 32 demos. The model
is the embedded one, which repeats the label of the nearest demo. That rewards distinct labels and typical wording more
than a real model does: the figures show statistics and the use of calls, not how well real models learn.
"""

import argparse
import asyncio
import contextlib
import csv
import io
import json
import logging
import random
from functools import lru_cache, partial
from pathlib import Path
from statistics import fmean, stdev

from meshnode.core.serialization import pack, unpack
from meshnode.errors import InvalidInput
from meshnode.evaluation.scheduler.messages import TaskReply
from meshnode.models.embedded.nearest_neighbour import Index
from meshnode.models.embedded.prompt_parsing import UNKNOWN
from meshnode.optimization.demo_groups import group_demos
from meshnode.optimization.optimizer import optimize
from tests.meshnode.evaluation.mesh import MeshStandIn, Node, as_mesh, client

TRAIN, VALIDATION, TEST, DEMOS = 1000, 100, 1540, 32
MAX_TRIALS = 10  # of at most 100 calls each
STRATEGIES = ("random", "bootstrap", "beam", "genetic")


def banking77(folder):
    def read(name):
        with (folder / "banking77" / name).open(newline="", encoding="utf-8") as file:
            return [(row["text"], row["category"]) for row in csv.DictReader(file)]

    return read("train.csv"), read("test.csv")


def clinc150(folder):
    data = json.loads((folder / "clinc150" / "data_full.json").read_text(encoding="utf-8"))
    return data["train"], data["test"]


def examples_of(pairs, count, rng):
    return [{"text": " ".join(text.split()), "answer": label} for text, label in rng.sample(pairs, count)]


def classifier(demos):
    """Return the embedded model for a prompt with these demos, without writing and parsing the prompt each time."""
    index, labels = Index([demo["text"] for demo in demos]), [demo["answer"] for demo in demos]

    def classify(text):
        similarity = index.similarities(text)
        return labels[similarity.index(best)] if (best := max(similarity, default=0.0)) else UNKNOWN

    return classify


def accuracy(demos, examples):
    classify = classifier(demos)
    return 100 * fmean(classify(one["text"]) == one["answer"] for one in examples)


def free_baselines(train, rng):
    shuffled = rng.sample(train, len(train))
    yield "random demos", shuffled[:DEMOS], 0
    first_of_label = {}
    for one in shuffled:
        first_of_label.setdefault(one["answer"], one)
    yield "demos of distinct labels", list(first_of_label.values())[:DEMOS], 0
    yield "our first candidate", group_demos(train, DEMOS).typical(DEMOS, rng), 0


async def ours(strategy, train, validation, seed):
    """Run the production optimizer over an in-memory mesh. Returns the demos and the number of model calls."""
    node, calls = Node("node", {"intent": dict}, slots=16), 0
    classifier_for = lru_cache(lambda state: classifier(json.loads(state or b"{}").get("demos", ())))

    async def answer(task):
        nonlocal calls
        if not (example := unpack(task.example)):
            raise InvalidInput("inputs must be a mapping")  # a check that only builds the program
        calls += 1
        label = classifier_for(task.state)(example["text"])
        return TaskReply(pack({"answer": label}), float(label == example["answer"]))

    node.answer = answer
    options = {"strategy": strategy, "max_demos": DEMOS, "max_trials": MAX_TRIALS, "test_share": 0, "seed": seed}
    result = await optimize(as_mesh(MeshStandIn(client(), node)), "intent", validation, train=train, **options)
    return result.state.get("demos", ()), calls


def of_dspy(train, validation, seed):
    """Yield the name, demos and calls of DSPy's optimizers, at their defaults except for the number of demos."""
    import dspy

    logging.getLogger("dspy").setLevel(logging.ERROR)
    calls = 0

    @lru_cache
    def classifier_for(pairs):
        return classifier([{"text": text, "answer": answer} for text, answer in pairs])

    class Embedded(dspy.Predict):
        """Skips DSPy's prompt formatting and parsing, which would take most of the time."""

        def __call__(self, text):
            nonlocal calls
            calls += 1
            prediction = dspy.Prediction(
                answer=classifier_for(tuple((one["text"], one["answer"]) for one in self.demos))(text)
            )
            if dspy.settings.trace is not None:
                dspy.settings.trace.append((self, {"text": text}, prediction))
            return prediction

    class Proposer(dspy.Adapter):
        """Writes MIPROv2's instructions, which the embedded model cannot follow. These calls are not counted."""

        def __call__(self, *_, signature, **__):
            return [dict.fromkeys(signature.output_fields, "Name the intent.")]

    def metric(example, prediction, _trace=None):
        return example.answer == prediction.answer

    train, validation = ([dspy.Example(**one).with_inputs("text") for one in part] for part in (train, validation))
    shared = {"metric": metric, "max_labeled_demos": DEMOS, "num_threads": 1}
    with dspy.context(lm=dspy.utils.DummyLM([]), adapter=Proposer()):
        for name, optimizer in (
            ("DSPy's random search", partial(dspy.BootstrapFewShotWithRandomSearch, **shared)),
            ("MIPROv2, light", partial(dspy.MIPROv2, auto="light", seed=seed, **shared)),
        ):
            calls = 0
            with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
                program = optimizer().compile(Embedded("text -> answer"), trainset=train, valset=validation)
            yield name, program.demos, calls


def compare(name, data, seeds, with_dspy):
    rows = {}
    for seed in seeds:
        rng = random.Random(seed)
        drawn, test = examples_of(data[0], TRAIN + VALIDATION, rng), examples_of(data[1], TEST, rng)
        train, validation = drawn[:TRAIN], drawn[TRAIN:]
        found = [*free_baselines(train, rng)]
        found += [(f"--strategy {one}", *asyncio.run(ours(one, train, validation, seed))) for one in STRATEGIES]
        found += of_dspy(train, validation, seed) if with_dspy else ()
        for method, demos, calls in found:
            rows.setdefault(method, []).append((accuracy(demos, test), calls))
    print(
        f"\n{name}, {len(seeds)} seeds{'test accuracy':>29}  worst seed  calls: mean   most  seeds below random demos"
    )
    for method, results in rows.items():
        scores, calls = zip(*results, strict=True)
        below = sum(own < other for own, (other, _) in zip(scores, rows["random demos"], strict=True))
        mean = f"{fmean(scores):.1f} ± {stdev(scores) / len(scores) ** 0.5:.1f}"
        print(f"{method:34} {mean:>12} {min(scores):11.1f} {fmean(calls):12.0f} {max(calls):6} {below:25}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="use few seeds")
    parser.add_argument("--no-dspy", action="store_true", help="leave out DSPy's optimizers; MIPROv2 needs optuna")
    parser.add_argument("--data", metavar="DIRECTORY", type=Path, default=Path())
    options = parser.parse_args()
    print("The embedded model shows statistics and the use of calls, not how well real models learn.")
    for name, load in (("Banking77", banking77), ("CLINC150", clinc150)):
        try:
            data = load(options.data)
        except FileNotFoundError as error:
            print(f"skipped {name}: there is no {error.filename}")
        else:
            compare(name, data, range(2 if options.quick else 8), not options.no_dspy)


if __name__ == "__main__":
    main()
