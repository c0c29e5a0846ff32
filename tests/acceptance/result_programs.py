"""The programs and scripts of `test_result_files`. They import meshnode only where a user would.

As a script, it responds to each line of standard input, a JSON list of a function's name and its arguments.
The argument `plain` makes meshnode unimportable.
"""

import json
import os
import sys
from pathlib import Path

import dspy

BETTER = "Name the desk."


class TwoSteps(dspy.Module):
    def __init__(self):
        super().__init__()
        self.first = dspy.ChainOfThought("question -> answer")
        self.second = dspy.Predict("question, draft -> answer")

    def forward(self, question):
        return self.second(question=question, draft=self.first(question=question).answer)


def frozen():
    program = TwoSteps()
    program.first.predict.demos = [dspy.Example(question="My own", answer="own desk")]
    program.first._compiled = True
    return program


def taught():
    program = dspy.ChainOfThought("question -> answer")
    program.predict.demos = [dspy.Example(question="My own", answer="own desk")]
    return program


PROGRAMS = {
    "bare": lambda: dspy.Predict("question -> answer"),
    "thinks": lambda: dspy.ChainOfThought("question -> answer"),
    "two": TwoSteps,
    "frozen": frozen,
    "taught": taught,
}


def lm(name, **options):
    return dspy.LM(name, **{"max_tokens": 100, "cache": False, **options})


def examples(file):
    return [dspy.Example(row).with_inputs("question") for row in json.loads(Path(file).read_text())]


def produce(shape, how, out):
    """Run a script's optimizer, and save its result. Returns what the script would print."""
    from meshnode.dspy import Optimize

    small, big = lm("openai/gpt-4o-mini"), lm("openai/gpt-4o", temperature=0.25)
    program, train, test = PROGRAMS[shape](), examples("data.json"), examples("test.json")
    if how.startswith("save"):
        program = dspy.LabeledFewShot(3).compile(program, trainset=train)
        for predictor in program.predictors():
            predictor.signature = predictor.signature.with_instructions(BETTER)
            predictor.lm = {"save": None, "save_address": big.copy(api_base=os.environ["OPENAI_BASE_URL"])}.get(
                how, big
            )
        program(**test[0].inputs())
        program.save(out)
        return ""
    options = {
        "demos": {},
        "lms": {"lms": [small, big], "max_demos": 0},
        "target": {"lms": [small, big], "target": 90, "max_trials": 6},
        "reflection": {"reflection_lm": big},
        "retrieve": {"lms": [big], "retrieve": True},
    }[how]
    optimizer = Optimize(dspy.evaluate.answer_exact_match, **{"max_trials": 4, "max_demos": 2, **options})
    best = optimizer.compile(program, trainset=train, testset=test)
    best.save(out)
    return str(best.report).replace("FILE", json.dumps(out))


def consume(shape, line):
    """Load a file with a line of code, and run the program on the first test example."""
    names = {"program": PROGRAMS[shape]()}
    exec(line, names)
    return names["program"](**examples("test.json")[0].inputs()).answer


if __name__ == "__main__":
    if sys.argv[1:] == ["plain"]:
        sys.modules["meshnode"] = None
    dspy.configure(lm=lm("openai/gpt-4o-mini"))
    for request in sys.stdin:
        function, *arguments = json.loads(request)
        try:
            response = {"result": globals()[function](*arguments)}
        except Exception as error:
            response = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(response), flush=True)
