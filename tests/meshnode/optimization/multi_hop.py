"""A DSPy program whose first step has no labels in the data, and a model that needs demos for that step."""

import json
import re

import meshnode
from tests.meshnode.integrations.dspy.model import Model, _text

app = meshnode.App()


def questions(first, last):
    return [{"question": f"w{number * 7} no{number}.", "answer": f"a{number}"} for number in range(first, last)]


class Searcher(Model):
    """Writes a sharp query for odd numbers, or if it has seen one. Only a sharp query leads to the answer."""

    def __init__(self):
        super().__init__()
        self.prompts = []

    def answer(self, body):
        self.prompts.append(texts := [_text(one["content"]) for one in body["messages"]])
        number = int(re.findall(r"no(\d+)", texts[-1])[-1])
        query = "sharp" if number % 2 or "sharp" in "".join(texts[:-1]) or body["model"] == "big" else "vague"
        answer = f"a{number}" if "sharp" in texts[-1] else "unknown"
        name, value = ("query", query) if "`query`" in texts[0] else ("answer", answer)
        content = f"[[ ## {name} ## ]]\n{value}" if f"## {name}" in texts[-1] else json.dumps({name: value})
        choice = {"index": 0, "message": {"role": "assistant", "content": content}, "finish_reason": "stop"}
        tokens = len("".join(texts)) // 4
        usage = {"prompt_tokens": tokens, "completion_tokens": 5, "total_tokens": tokens + 5}
        return {"id": "x", "object": "chat.completion", "model": body["model"], "choices": [choice], "usage": usage}


@app.lm
def lm():
    import dspy

    return dspy.LM("mesh/small", max_tokens=20, cache=False, num_retries=0)


@app.program("search")
def search(respond="found, question -> answer"):
    import dspy

    class Search(dspy.Module):
        def __init__(self):
            self.write_query = dspy.Predict("task -> query")
            self.respond = dspy.Predict(respond)

        def forward(self, question):
            found = self.write_query(task=f"Look up {question}").query
            return self.respond(**dict(zip(self.respond.signature.input_fields, (found, question), strict=True)))

    return Search()


@app.program("renamed")
def renamed():
    """No predictor would show a labeled example."""
    return search("found, task -> answer")


@app.metric("graded")
def graded(example, prediction, trace=None):
    """Follows DSPy's convention: a grade, or a bool for a teacher's run."""
    is_right = example.answer == prediction.answer
    return 5 * is_right if trace is None else is_right


@app.metric("accepts_no_demo")
def accepts_no_demo(example, prediction, trace=None):
    return trace is None and example.answer == prediction.answer
