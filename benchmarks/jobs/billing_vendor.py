"""A stand-in for OpenAI's Responses API and Anthropic's Messages API that keeps its own bill.

`python -m benchmarks.jobs.billing_vendor` prints its URL. GET /bill returns the bill, and starts a new one with an
empty cache. The rules are those of the vendors' guides to flex and prompt caching. Four characters are a token, a
response depends only on the text of its request, and the cache never evicts. It shares no code with meshnode.
"""

import asyncio
import json
import random
import re
from collections import Counter
from contextlib import suppress
from hashlib import sha256
from itertools import accumulate

#: USD per million tokens of input, output, cache reads and cache writes; and the shortest cacheable prefix.
MODELS = {"gpt-6.1-terra": (1, 5, 0.05, 1.25, 1024), "claude-sonnet-5-5": (2, 10, 0.1, 2.5, 512)}
REFUSED_SHARE, LATENCY_S, REASONING_TOKENS, LOOKBACK = 0.2, 0.05, 300, 20
MARKS = ("cache_control", "prompt_cache_breakpoint")


def words(rng, tokens):
    return " ".join(str(rng.randrange(100, 1000)) for _ in range(tokens))


def turns_of(request):
    """Return (role, text, whether it is marked) for each message, with the system prompt first."""
    system = request.get("system") or request.get("instructions")
    messages = [{"role": "developer", "content": system}] * bool(system) + (request.get("messages") or request["input"])
    turns = []
    for message in messages:
        content = message.get("content", message.get("output", message.get("arguments")))
        blocks = [{"text": content}] if isinstance(content, str) else content
        texts = [one.get("text") or json.dumps({k: v for k, v in one.items() if k not in MARKS}) for one in blocks]
        role = message.get("role") or ("assistant" if "arguments" in message else "tool")
        turns.append((role, "".join(texts), any(name in blocks[-1] for name in MARKS)))
    return turns


def reply_to(request, turns):
    """Return (a tool's name, its arguments) or (None, text), in the format that DSPy has asked for."""
    prompt = "\n".join(text for _, text, _ in turns)
    rng = random.Random(prompt)
    team = rng.choice(("billing", "shipping"))
    if request.get("tools"):
        searches = sum(role == "assistant" for role, _, _ in turns)
        return ("search", {"query": words(rng, 20)}) if searches < 4 else ("submit", {"team": team})
    if "`new_instruction`" in prompt:
        return None, json.dumps({"new_instruction": words(rng, 1000)})
    names = re.findall(r"(?m)^<(\w+)>$", prompt.rpartition("Output format")[2])
    return None, "\n\n".join(f"<{name}>\n{team if name == 'team' else words(rng, 110)}\n</{name}>" for name in names)


class Vendor:
    def __init__(self):
        self.bill, self.cache, self.rng = Counter(), set(), random.Random(1)

    def cache_use(self, request, turns, is_claude):
        """Return the prompt's tokens, those read, those written, and the keys that it stores."""
        tools = json.dumps(request.get("tools") or "")
        sizes = list(accumulate((len(text) // 4 + 4 for _, text, _ in turns), initial=len(tools) // 4))[1:]
        keys = list(accumulate(turns, lambda key, turn: sha256(f"{key}{turn[:2]}".encode()).digest(), initial=tools))[
            1:
        ]
        marks = [at for at, turn in enumerate(turns) if turn[2]]
        assert len(marks) <= 4, "too many marks"
        assert is_claude or all(turns[at][0] != "assistant" for at in marks), "a mark on the model's output"
        lookups = {before for at in marks for before in range(max(0, at - LOOKBACK * is_claude), at + 1)}
        if not is_claude and request.get("prompt_cache_options", {}).get("mode") != "explicit":
            eligible = [at for at, turn in enumerate(turns) if turn[0] != "assistant"]
            marks, lookups = marks[-3:] + eligible[-1:], lookups | {0, *eligible[-LOOKBACK - 1 :]}
        marks = [at for at in marks if sizes[at] >= MODELS[request["model"]][4]]
        read = max((sizes[at] for at in lookups if keys[at] in self.cache), default=0)
        written = max(0, max((sizes[at] for at in marks), default=0) - read)
        return sizes[-1], read, written, [keys[at] for at in marks]

    async def respond(self, request):
        is_claude, is_flex = "messages" in request, request.get("service_tier") == "flex"
        if is_flex and self.rng.random() < REFUSED_SHARE:
            self.bill["refused"] += 1
            return 429, {"error": {"message": "Resource Unavailable", "code": "resource_unavailable"}}
        turns = turns_of(request)
        prompt, read, written, keys = self.cache_use(request, turns, is_claude)
        await asyncio.sleep(LATENCY_S)
        self.cache.update(keys)
        tool, value = reply_to(request, turns)
        output, plain = max(120, len(str(value)) // 4) + REASONING_TOKENS, prompt - read - written
        usd = sum(n * price for n, price in zip((plain, output, read, written), MODELS[request["model"]], strict=False))
        self.bill.update(usd=usd / 1e6 / (2 if is_flex else 1), responses=1, flex=is_flex, cached=read)
        call_id = "call_" + sha256(str(value).encode()).hexdigest()[:12]
        if is_claude:
            use = {"type": "tool_use", "id": call_id, "name": tool, "input": value}
            usage = {"input_tokens": plain, "cache_read_input_tokens": read, "cache_creation_input_tokens": written}
            content = [use if tool else {"type": "text", "text": value}]
            body = {"type": "message", "role": "assistant", "content": content}
            body["stop_reason"] = "tool_use" if tool else "end_turn"
        else:
            use = {"type": "function_call", "call_id": call_id, "name": tool, "arguments": json.dumps(value)}
            text = {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": value}]}
            usage = {
                "input_tokens": prompt,
                "input_tokens_details": {"cached_tokens": read, "cache_write_tokens": written},
            }
            body = {"status": "completed", "output": [use if tool else text]}
            body["service_tier"] = "flex" if is_flex else "default"
        return 200, body | {"id": call_id, "model": request["model"], "usage": usage | {"output_tokens": output}}

    async def serve(self, reader, writer):
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while head := (await reader.readuntil(b"\r\n\r\n")).decode():
                status, result = 404, {}
                if head.startswith("POST"):
                    body = await reader.readexactly(int(re.search(r"(?i)content-length: *(\d+)", head)[1]))
                    status, result = await self.respond(json.loads(body))
                elif head.startswith("GET /bill"):
                    status, result = 200, self.bill
                    self.__init__()
                data = json.dumps(result).encode()
                head = f"HTTP/1.1 {status} X\r\ncontent-type: application/json\r\ncontent-length: {len(data)}\r\n\r\n"
                writer.write(head.encode() + data)
        writer.close()


async def main():
    server = await asyncio.start_server(Vendor().serve, "127.0.0.1", 0, backlog=1024)
    print(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
