"""A DSPy program, and a cheap model that needs a demo with the hint of an expensive one."""

import json
import re

import meshnode
from tests.meshnode.integrations.dspy.model import Model, _text

app = meshnode.App()
PRICES = {"small": 1, "big": 20}  # USD per million tokens


class Vendor(Model):
    """The small model knows the odd numbers, and all of them once it has seen a wise hint. bill: (model, USD).

    A model such as status-404 responds with that status.
    """

    def __init__(self):
        super().__init__()
        self.bill = []

    @property
    def usd(self):
        return sum(usd for _, usd in self.bill)

    def calls(self, model):
        return sum(name == model for name, _ in self.bill)

    def answer(self, body):
        self.status = int(body["model"].removeprefix("status-")) if body["model"].startswith("status-") else 200
        if self.status != 200:
            code = "model_not_found" if self.status == 404 else None
            return {"error": {"message": "No such model", "type": "invalid_request_error", "code": code}}
        texts = [_text(one["content"]) for one in body["messages"]]
        number = int(re.findall(r"no(\d+)", texts[-1])[-1])
        is_wise = body["model"] == "big" or "Be wise." in texts[0]
        is_right = is_wise or number % 2 or "wise" in "".join(texts[1:-1])
        outputs = {"hint": "wise" if is_wise else "dull", "answer": f"a{number}" if is_right else "unknown"}
        content = json.dumps(outputs)
        if "## hint" in texts[-1]:
            content = "\n".join(f"[[ ## {name} ## ]]\n{value}" for name, value in outputs.items())
        elif "<hint>" in texts[0]:
            content = "\n".join(f"<{name}>{value}</{name}>" for name, value in outputs.items())
        tokens = len("".join(texts)) // 4
        self.bill.append((body["model"], (tokens + 5) * PRICES[body["model"]] / 1e6))
        choice = {"index": 0, "message": {"role": "assistant", "content": content}, "finish_reason": "stop"}
        usage = {"prompt_tokens": tokens, "completion_tokens": 5, "total_tokens": tokens + 5}
        return {"id": "x", "object": "chat.completion", "model": body["model"], "choices": [choice], "usage": usage}


@app.lm
def lm():
    import dspy

    return dspy.LM("mesh/small", max_tokens=20, cache=False, num_retries=0)


@app.program("student")
def student():
    import dspy

    return dspy.Predict("question -> hint, answer")


@app.program("tuned")
def tuned():
    import dspy

    program = student()
    program.demos = [dspy.Example(question="no999", hint="wise", answer="a999")]
    return program


@app.metric("same")
def same(example, prediction, trace=None):
    return example.answer == prediction.answer
