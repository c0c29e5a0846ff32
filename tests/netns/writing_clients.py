"""Clients that hold sessions while the leader's host goes silent: `python -m tests.netns.writing_clients SEED`.

The program prints a line once it is ready. After a line of input, each client writes. Once the sessions have outlived
their TTL, it prints for each kind of client the seconds that the writes took and the number of sessions that ended.
"""

import asyncio
import json
import random
import sys
import time
from contextlib import AsyncExitStack

from meshnode import Config, CoreNode
from tests.netns.conftest import ADDRESS, MORE, PORT, in_lab
from tests.support.waiting import PROCESSES_S, have_voters, wait_until

TTL_S = 5
CLIENTS = 4  # of each kind
SESSIONS = 4  # of each client
KINDS = ("direct", "relayed")


def silence_leader(folder):
    """Cut off the leader, which is also the clients' relay. Return their results and their log."""
    output = folder / "clients.out"
    log = folder / "clients.log"
    with in_lab(folder, "lan", MORE) as lab:
        for host in ADDRESS:
            lab.start(host, *lab.processes, options=["--data-dir", str(folder / host)])
            lab.wait_started(host)
        wait_until(lambda: have_voters([lab.ask(host, "/status") for host in ADDRESS], 3), "three voters")
        hosts = {member["node_id"]: name for name, member in lab.members("a").items()}
        leader = hosts[wait_until(lambda: lab.ask("a", "/status")["leader"], "a leader")]
        with lab.python("d", "-m", __name__, f"{ADDRESS[leader]}:{PORT}", output=output, errors=log) as clients:
            try:
                wait_until(lambda: output.read_text() or clients.poll() is not None, "the clients")
                lab.unplug(leader)
                clients.communicate(b"\n", timeout=PROCESSES_S)
            finally:
                clients.kill()
        assert clients.returncode == 0, log.read_text()
    return json.loads(output.read_text()), log.read_text()


async def timed_write(node):
    began = time.monotonic()
    await node.variables.set("n", 1, timeout_s=60)
    return time.monotonic() - began


async def measure(nodes, sessions):
    times_s = await asyncio.gather(*map(timed_write, nodes))
    await asyncio.sleep(TTL_S)
    return {"write_s": times_s, "ended": sum(not session.alive for session in sessions)}


async def main(seed):
    nodes = {kind: [] for kind in KINDS}
    sessions = {kind: [] for kind in KINDS}
    async with AsyncExitStack() as stack:
        for kind in KINDS * CLIENTS:
            config = Config(role="client", port=0, bind="0.0.0.0", seeds=[seed], outbound_only=kind == "relayed")
            node = await stack.enter_async_context(CoreNode(config))
            await node.variables.register("n", int, 0)
            nodes[kind].append(node)
            for _ in range(SESSIONS):
                sessions[kind].append(await stack.enter_async_context(node.session(ttl_s=TTL_S)))
                await asyncio.sleep(random.uniform(0, 0.2))  # spreads the heartbeats and renewals
        print(flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        results = await asyncio.gather(*(measure(nodes[kind], sessions[kind]) for kind in KINDS))
        print(json.dumps(dict(zip(KINDS, results, strict=True))), flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
