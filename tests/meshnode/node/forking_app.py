"""A program that forks beside its node. Arguments: a scenario, an event loop, and settings as JSON."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import sys
from contextlib import suppress
from pathlib import Path

import meshnode
from meshnode.core.runtime import event_loop
from meshnode.evaluation.single_call import run_program

app = meshnode.App()
app.handler("echo")(lambda args, _: args)
app.program("echo")(lambda: lambda inputs, session: inputs)


def held() -> set[str]:
    """Return this process's sockets and locked files."""
    found = set()
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            target = os.readlink(f"/proc/self/fd/{name}")
            if target.startswith("socket:"):
                with socket.socket(fileno=os.dup(int(name))) as one:
                    if one.getsockname():  # unlike the pairs that wake a loop
                        found.add(f"{target} {one.getsockname()}")
            elif "FLOCK" in Path(f"/proc/self/fdinfo/{name}").read_text():
                found.add(target)
    return found


async def main(scenario: str, settings: dict) -> None:
    config = meshnode.Config(**settings)
    node = meshnode.Node(config)
    async with node:
        for channel in ("inference", "coordination"):
            await node.call("peer", "echo", channel=channel)
        await node.variables.register("x", int, 0)
        before = held()
        with socket.create_server(("127.0.0.1", 0)) as own, socket.create_connection(own.getsockname()):
            users = held() - before
            reader, writer = os.pipe()
            if (child := os.fork()) == 0:
                if scenario == "exit":
                    sys.exit(7)  # unwinds through the node's block and the event loop
                os.write(writer, json.dumps({"extra": list(held() - users), "lost": list(users - held())}).encode())
                sys.stdin.read()
                os._exit(0)
        if scenario == "exit":
            _, status = await asyncio.to_thread(os.waitpid, child, 0)
            await node.variables.set("x", 1)
            report = {"code": os.waitstatus_to_exitcode(status), "echo": await node.call("peer", "echo", 1)}
            report["program"] = await run_program(node.mesh, "echo", {"x": 1})
        else:
            report = json.loads(os.read(reader, 1 << 16))
        if scenario != "restart":
            print(json.dumps(report), flush=True)
            await asyncio.to_thread(sys.stdin.read)
            return
    async with meshnode.Node(config):
        print(json.dumps(report), flush=True)


if __name__ == "__main__":
    (event_loop.run if sys.argv[2] == "uvloop" else asyncio.run)(main(sys.argv[1], json.loads(sys.argv[3])))
