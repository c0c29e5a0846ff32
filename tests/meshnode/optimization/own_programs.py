"""DSPy programs whose runs are half right, long or judged, and the model for them."""

import json
import re

import meshnode
from tests.meshnode.integrations.dspy.model import Model, _text

app = meshnode.App()


def tickets(count):
    """The model never finds a ticket's last tag. The metrics read `weight`, and nothing reads `email`."""
    return [
        {"text": f"w{n * 7} no{n}.", "tags": [f"a{n % 3}", f"b{n}"], "weight": 1, "email": f"user{n}@example.org"}
        for n in range(count)
    ]


class Tagger(Model):
    """Finds a ticket's first tag: for odd numbers, or after any demo. A query is sharp likewise, after a sharp one."""

    def __init__(self):
        super().__init__()
        self.prompts = []

    def answer(self, body):
        self.prompts.append(body["messages"])
        system, *demos, last = [_text(one["content"]) for one in body["messages"]]
        number = int(re.findall(r"no(\d+)", last)[-1])
        is_found = "sharp" in last if "`found`" in system else number % 2 or demos
        known = {
            "query": "sharp" if number % 2 or "sharp" in "".join(demos) else "vague",
            "tags": [f"a{number % 3}"] if is_found else [],
            "verdict": "fine",
        }
        names = re.findall(r"^\d+\. `(\w+)`", system.partition("Your output fields")[2], re.MULTILINE)
        if "## completed" in last:  # DSPy 3.4
            known["tags"] = json.dumps(known["tags"])
            form = "[[ ## {0} ## ]]\n{1}\n"
        else:
            known["tags"] = "".join(f"<item>{one}</item>" for one in known["tags"])
            form = "<{0}>\n{1}\n</{0}>\n"
        content = "".join(form.format(name, known.get(name, "a wrong thought")) for name in names)
        choice = {"index": 0, "message": {"role": "assistant", "content": content}, "finish_reason": "stop"}
        tokens = 5000 if names == ["verdict"] else 100
        usage = {"prompt_tokens": tokens, "completion_tokens": 5, "total_tokens": tokens + 5}
        return {"id": "x", "object": "chat.completion", "model": body["model"], "choices": [choice], "usage": usage}


@app.lm
def lm():
    import dspy

    return dspy.LM("mesh/small", max_tokens=20, cache=False, num_retries=0)


@app.program("tag")
def tag():
    import dspy

    return dspy.ChainOfThought("text -> tags: list[str]")


@app.program("rag")
def rag():
    import dspy

    class Rag(dspy.Module):
        def __init__(self):
            self.search = dspy.Predict("text -> query")
            self.respond = dspy.ChainOfThought("found, text -> tags: list[str]")

        def forward(self, text):
            return self.respond(found=self.search(text=text).query + " passage" * 3500, text=text)

    return Rag()


@app.program("inline")
def inline():
    import dspy

    class Inline(dspy.Module):
        def forward(self, text):
            return dspy.Predict("text -> tags: list[str]")(text=text)

    return Inline()


@app.metric("overlap", labels="typed")
def overlap(example, prediction, trace=None):
    return example.weight * len({*example.tags} & {*prediction.tags}) / len(example.tags)


@app.metric("judged", labels="typed")
def judged(example, prediction, trace=None):
    import dspy

    dspy.Predict("text -> verdict")(text=example.text)
    return overlap(example, prediction)
