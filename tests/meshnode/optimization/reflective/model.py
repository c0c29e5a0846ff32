"""A model that knows only what its prompt states as "X means Y", and that reflects by collecting such statements."""

import json
import re
import threading
from collections import Counter

from meshnode.models.embedded import prompt_parsing
from meshnode.models.embedded.prompt_parsing import Message
from tests.meshnode.integrations.dspy.model import Model, _text

FACT = re.compile(r"(\w+) means (\w+)")


def words(count, kinds=8):
    """Return examples in which `wordN` has the stem `stemN` and the answer `senseN`."""
    return [
        {"word": f"{number}: word{number % kinds}", "stem": f"stem{number % kinds}", "answer": f"sense{number % kinds}"}
        for number in range(count)
    ]


class Dictionary(Model):
    """requests: by model name. reflections: their prompts. Those after the first `gate` wait for `opened`."""

    def __init__(self):
        super().__init__()
        self.requests, self.reflections = Counter(), []
        self.gate, self.opened = None, threading.Event()

    def answer(self, body):
        messages = [Message(one["role"], _text(one["content"])) for one in body["messages"]]
        text = "\n".join(one.text for one in messages)
        facts, is_reflection = dict(FACT.findall(text)), "write a new instruction" in text
        with self._lock:
            self.requests[body["model"]] += 1
            self.reflections += [text] * is_reflection
            is_held = is_reflection and self.gate is not None and len(self.reflections) > self.gate
        if is_held:
            self.opened.wait(120)
        if is_reflection:
            new = " ".join(f"{word} means {sense}." for word, sense in sorted(facts.items()))
            content = json.dumps({"new_instruction": new}) if "`new_instruction`" in text else f"```\n{new}\n```"
        else:
            prompt = prompt_parsing.read(messages)
            sense = facts.get(prompt.question.split()[-1], "unknown")
            content = prompt_parsing.write(prompt, dict.fromkeys(prompt.defaults, sense), "")
        choice = {"index": 0, "message": {"role": "assistant", "content": content}, "finish_reason": "stop"}
        usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
        return {"id": "x", "object": "chat.completion", "model": body["model"], "choices": [choice], "usage": usage}
