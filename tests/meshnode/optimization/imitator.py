"""DSPy programs, and a model that knows a ticket's team only from a demo on the same topic."""

import re

import meshnode
from tests.meshnode.integrations.dspy.model import Model, _text

app = meshnode.App()


def tickets(count, start=0, topics=12):
    numbers = range(start, start + count)
    return [{"ticket": f"no{n} about topic{n % topics} ref{n * 7919}", "answer": f"team{n % topics}"} for n in numbers]


class Imitator(Model):
    def answer(self, body):
        texts = [_text(one["content"]) for one in body["messages"]]
        number, topic = re.findall(r"no(\d+) about topic(\d+)", texts[-1])[-1]
        is_known = f"topic{topic} " in "".join(texts[1:-1])
        values = {"plan": f"as in {number}", "hint": "read it", "answer": f"team{topic}" if is_known else "unknown"}
        content = "\n".join(f"<{name}>{value}</{name}>" for name, value in values.items() if f"<{name}>" in texts[0])
        choice = {"index": 0, "message": {"role": "assistant", "content": content}, "finish_reason": "stop"}
        usage = {"prompt_tokens": len("".join(texts)) // 4, "completion_tokens": 5}
        return {"id": "x", "object": "chat.completion", "model": body["model"], "choices": [choice], "usage": usage}


class Picky(Imitator):
    """Gets every other ticket wrong in the format `dislikes`. prompts: the format and the texts of each request."""

    dislikes = "default"
    preamble = ""  # before several compact fields

    def __init__(self):
        super().__init__()
        self.prompts = []

    def answer(self, body):
        response = super().answer(body)
        texts = [_text(one["content"]) for one in body["messages"]]
        number, topic = re.findall(r"no(\d+) about topic(\d+)", texts[-1])[-1]
        outputs = re.findall(r"`(\w+)`", texts[0].partition("\nReply with")[2])
        prompt = "compact" if outputs else "default"
        self.prompts.append((prompt, texts))
        is_known = f"topic{topic} " in "".join(texts[1:-1]) and (prompt != self.dislikes or int(number) // 12 % 2)
        values = {"plan": f"as in {number}", "hint": "read it", "answer": f"team{topic}" if is_known else "unknown"}
        if len(outputs) == 1:
            content = values[outputs[0]]
        elif outputs:
            content = self.preamble + "\n".join(f"{name}: {values[name]}" for name in outputs)
        else:
            content = "\n".join(f"<{name}>{one}</{name}>" for name, one in values.items() if f"<{name}>" in texts[0])
        response["choices"][0]["message"]["content"] = content
        return response


@app.lm
def lm():
    import dspy

    return dspy.LM("mesh/small", max_tokens=20, cache=False, num_retries=0)


@app.program("plain")
def plain():
    import dspy

    return dspy.Predict("ticket -> answer")


@app.program("reasoned")
def reasoned():
    import dspy

    return dspy.ChainOfThought("ticket -> answer")


@app.program("adapted")
def adapted():
    import dspy

    class Adapted(dspy.Module):
        def __init__(self):
            self.route = dspy.Predict("ticket -> answer")

        def forward(self, ticket):
            with dspy.context(adapter=dspy.XMLAdapter()):
                return self.route(ticket=ticket)

    return Adapted()


@app.program("stepped")
def stepped():
    import dspy

    class Stepped(dspy.Module):
        def __init__(self):
            self.read = dspy.Predict("ticket -> hint")
            self.route = dspy.Predict("ticket, hint -> answer")

        def forward(self, ticket):
            return self.route(ticket=ticket, hint=self.read(ticket=ticket).hint)

    return Stepped()
