"""A model that routes tickets to teams."""

import json
import re

import dspy

from tests.meshnode.integrations.dspy.model import Model, _text


class Router(Model):
    """Knows a topic's team from a demo or a rule. "gpt-4o" always knows it, and "writer" writes all rules."""

    def __init__(self):
        super().__init__()
        self.bodies, self.finish_reason = [], "stop"

    def answer(self, body):
        self.bodies.append(body)
        *shown, asked = (_text(one["content"]) for one in body["messages"])
        if body["model"] == "writer":
            rules = " ".join(f"topic{number}" for number in range(4))
            content = json.dumps({"new_instruction": rules}) if "new_instruction" in str(body) else f"```\n{rules}\n```"
        else:
            topic = re.findall(r"topic\d", asked)[-1]
            team = f"team{topic[-1]}" if body["model"] == "gpt-4o" or topic in " ".join(shown) else "unknown"
            content = f"[[ ## team ## ]]\n{team}" if "## team" in asked else json.dumps({"team": team})
        choice = {"index": 0, "message": {"role": "assistant", "content": content}}
        choice["finish_reason"] = self.finish_reason if body["model"] == "writer" else "stop"
        tokens = 100 * len(body["messages"])
        usage = {"prompt_tokens": tokens, "completion_tokens": 5, "total_tokens": tokens + 5}
        response = {"id": "x", "object": "chat.completion", "model": body["model"], "choices": [choice], "usage": usage}
        return response | {"service_tier": body.get("service_tier", "default")}

    def lm(self, name):
        return dspy.LM(f"openai/{name}", api_base=self.base, api_key="none", model_type="chat", cache=False)
