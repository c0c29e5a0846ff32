"""DSPy programs of five shapes, which know nothing of meshnode.

As a script, it loads each one's NAME.json and prints its score on NAME.test, with meshnode made unimportable.
"""

import json
import os
import sys
from pathlib import Path

import dspy
import pydantic


class Item(pydantic.BaseModel):
    topic: str
    desks: list[str]


class Extract(dspy.Signature):
    question: str = dspy.InputField()
    found: list[Item] = dspy.OutputField()


class TwoSteps(dspy.Module):
    def __init__(self):
        super().__init__()
        self.format = dspy.Predict("question -> summary")  # also a key of the proof
        self.reply = dspy.Predict("question, summary -> answer")

    def forward(self, question):
        return self.reply(question=question, summary=self.format(question=question).summary)


def look_up(topic: str) -> str:
    """Return the desk of a topic."""
    return f"{topic} desk"


PROGRAMS = {
    "predict": lambda: dspy.Predict("document, question -> answer"),
    "thinks": lambda: dspy.ChainOfThought("question -> answer"),
    "two": TwoSteps,
    "react": lambda: dspy.ReAct("question -> answer", [look_up]),
    "typed": lambda: dspy.Predict(Extract),
}


def model():
    return dspy.LM("openai/mock", api_base=os.environ["MOCK_URL"], api_key="made-up", cache=False)


def same(example, prediction):
    if "found" in example:
        return {"score": example["found"] == list(map(dict, prediction["found"]))}
    return {"score": example["answer"] == prediction["answer"]}


if __name__ == "__main__":
    sys.modules["meshnode"] = None
    dspy.configure(lm=model())
    scores = {}
    for name, path in json.loads(sys.argv[1]).items():
        program, rows = PROGRAMS[name](), json.loads(Path(f"{name}.test").read_text())
        program.load(path)
        inputs = [{field: row[field] for field in ("document", "question") if field in row} for row in rows]
        right = sum(same(row, program(**given))["score"] for row, given in zip(rows, inputs, strict=True))
        scores[name] = round(100 * right / len(rows), 2)
    print(json.dumps(scores))
