"""`Optimize` beside DSPy's random search and `KNNFewShot`, on a `dspy.Predict` and the model of `real_model`.

    python -m benchmarks.demos.dspy_peers DATA [SEED...]

An adapter writes that benchmark's plain prompt, because the model cannot follow DSPy's. `KNNFewShot` embeds with
all-MiniLM-L6-v2, which needs transformers. Our result is saved and loaded before it is tested.
"""

from __future__ import annotations

import contextlib
import io
import sys
import tempfile
import threading
from collections import defaultdict
from pathlib import Path
from statistics import fmean

import dspy
import torch
from transformers import AutoModel, AutoTokenizer

from benchmarks.demos.baselines import VALIDATION, K
from benchmarks.demos.plain_prompt import SIGNATURE, PlainPrompt, dspy_examples
from benchmarks.demos.public_tasks import LABELS, Example, Problem, sample
from benchmarks.demos.real_model import SEEDS, paired
from benchmarks.demos.small_model import SmallModel
from meshnode.dspy import Optimize, load

EMBEDDER = "sentence-transformers/all-MiniLM-L6-v2"


def one_at_a_time(model: SmallModel, problem: Problem) -> PlainPrompt:
    lock = threading.Lock()

    def complete(demos: list[Example], text: str) -> str:
        with lock:
            return model.answer(problem, demos, [text])[0]

    return PlainPrompt(complete)


def same(example, prediction, _trace=None) -> bool:
    return example.answer == prediction.answer


def ours(train: list):
    with tempfile.TemporaryDirectory() as folder:
        Optimize(same, retrieve=True).compile(dspy.Predict(SIGNATURE), trainset=train).save(f"{folder}/best.json")
        return load(dspy.Predict(SIGNATURE), f"{folder}/best.json")


def no_demos(_train: list):
    return dspy.Predict(SIGNATURE)


def random_search(train: list):
    search = dspy.BootstrapFewShotWithRandomSearch(same, max_labeled_demos=K, num_threads=1)
    return search.compile(dspy.Predict(SIGNATURE), trainset=train[VALIDATION:], valset=train[:VALIDATION])


def knn_few_shot(train: list):
    tokenizer, encoder = AutoTokenizer.from_pretrained(EMBEDDER), AutoModel.from_pretrained(EMBEDDER)

    @torch.inference_mode()
    def embed(texts):
        means = [encoder(**tokenizer(text, return_tensors="pt")).last_hidden_state.mean(1) for text in texts]
        return torch.nn.functional.normalize(torch.cat(means)).numpy()

    # By default, it would bootstrap its demos with further model calls for each input.
    return dspy.KNNFewShot(K, train, embed, max_bootstrapped_demos=0).compile(dspy.Predict(SIGNATURE))


def main(data: Path, seed: int) -> None:
    model, scores = SmallModel(data / "answers.db"), defaultdict(list)
    for task in LABELS:
        problem = sample(data, task, seed, model.token_of)
        train = dspy_examples(problem.train)
        dspy.configure(lm=dspy.BaseLM("smollm2"), adapter=one_at_a_time(model, problem))
        for method in (ours, no_demos, random_search, knn_few_shot):
            model.calls = model.tokens = 0
            with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
                program = method(train)
                cost = f"{model.calls} calls, {model.tokens} tokens"
                score = 100 * fmean(program(text=one["text"]).answer == one["answer"] for one in problem.test)
            scores[method].append(score)
            print(f"{task}, {method.__name__}: {score:.1f}; {cost}", flush=True)
    for rival in (no_demos, random_search, knn_few_shot):
        print(f"over {rival.__name__}:", paired([a - b for a, b in zip(scores[ours], scores[rival], strict=True)]))


if __name__ == "__main__":
    for one in sys.argv[2:] or SEEDS[:1]:
        main(Path(sys.argv[1]), int(one))
