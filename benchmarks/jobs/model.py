"""An OpenAI-compatible model that fills DSPy's output fields at random, and counts the requests that it would bill.

`python -m benchmarks.jobs.model LATENCY_S [repeatable]` prints its base URL. A repeatable model's response depends
only on the request. It uses only the standard library.
"""

import asyncio
import json
import random
import re
import sys
import urllib.request
from contextlib import suppress

TEAMS = ("billing", "shipping")


def billed(base):
    """Return the number of requests that the model at this base URL has received."""
    with urllib.request.urlopen(f"{base}/billed", timeout=30) as response:
        return json.load(response)


def random_text(request, rng):
    """Return text in the format that the request's prompt asks for."""
    prompt = json.dumps(request).replace("\\n", "\n")
    remark = f"Consider clue {rng.getrandbits(48):x} before you choose a team."
    if "`new_instruction`" in prompt:
        return json.dumps({"new_instruction": remark})
    if not (outputs := re.search(r"Your output fields are:\n((?:\d+\. `\w+`.*\n|(?!\d|All |Output ).*\n)+)", prompt)):
        return f"```\n{remark}\n```"
    special = {"team": rng.choice(TEAMS), "module_advice": json.dumps({"predict": remark})}
    values = {name: special.get(name, remark) for name in re.findall(r"(?m)^\d+\. `(\w+)`", outputs[1])}
    layout = "[[ ## {0} ## ]]\n{1}" if "[[ ## completed ## ]]" in prompt else "<{0}>\n{1}\n</{0}>"
    return "\n\n".join(layout.format(*field) for field in values.items())


def response_to(path, request, rng=random):
    text, common = random_text(request, rng), {"id": f"r{random.getrandbits(64):x}", "model": request["model"]}
    if path.endswith("/responses"):
        item = {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": text}]}
        return {**common, "status": "completed", "output": [item], "usage": {"input_tokens": 400, "output_tokens": 40}}
    choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": text}}
    return {**common, "choices": [choice], "usage": {"prompt_tokens": 400, "completion_tokens": 40}}


async def serve(latency_s, is_repeatable):
    count = 0

    async def handle(reader, writer):
        nonlocal count
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while head := (await reader.readuntil(b"\r\n\r\n")).decode():
                method, path, _ = head.split(" ", 2)
                result = count
                if method == "POST":
                    body = await reader.readexactly(int(re.search(r"(?i)content-length: *(\d+)", head)[1]))
                    count += 1
                    request = json.loads(body)
                    rng = random.Random(json.dumps(request, sort_keys=True)) if is_repeatable else random
                    await asyncio.sleep(latency_s * rng.uniform(0.9, 1.1))
                    result = response_to(path, request, rng)
                data = json.dumps(result).encode()
                writer.write(
                    b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%b"
                    % (len(data), data)
                )
        writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0, backlog=1024)
    print(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/v1", flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(serve(float(sys.argv[1]), "repeatable" in sys.argv))
