"""Measures the leader's CPU time while a large mesh renews its leases.

    python -m benchmarks.consensus.leases [NODES] [SECONDS]

The leader is a real node with a data directory, alone in this process. A second process runs four more voters. A third
stands in for the other nodes, each with its own connections and client session. Each renews all four kinds of lease
0.7 times a second, the rate that `benchmarks.limits_cost` finds. A fifth of them follow the leader's change feed, which
is its share among five replicas. The stand-ins do not gossip.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import json
import logging
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import structlog
import zmq
import zmq.asyncio

from channels.envelope import VERSION, Credit, Event, Packet, Part, Request
from channels.streams import CREDIT
from channels.zmq_wire import Announcement
from consensus.machines.composite import encode_command
from consensus.machines.formats import NEWEST
from consensus.machines.ledger import NANO, Limit, Rules, Take, Want
from consensus.raft import client_sessions
from meshnode import Config, Node
from meshnode.core.runtime.event_loop import run
from meshnode.mesh import Member
from meshnode.state.replication import replica
from meshnode.state.replication.messages import SUBMIT, Follow, Submit, Submitted

VOTERS = 5
RENEWALS_PER_S = 0.7
ACCOUNT = "model gpt"
RULES = Rules(requests=1 << 40, tokens=1 << 40, parallel=100_000, money=1_000_000 * NANO)

encode = msgspec.msgpack.encode
decode_packet = msgspec.msgpack.Decoder(Packet).decode
decode_submitted = msgspec.msgpack.Decoder(Submitted).decode


class Connections:
    """One connection for each stand-in to a channel of the leader."""

    def __init__(self, address: str, leader: str, names: list[str]) -> None:
        self.socket = zmq.asyncio.Context.instance().socket(zmq.ROUTER)
        self.socket.setsockopt(zmq.LINGER, 0)
        for name in names:
            self.socket.setsockopt(zmq.ROUTING_ID, encode(Announcement(VERSION, name, leader, b"")))
            self.socket.setsockopt(zmq.CONNECT_ROUTING_ID, name.encode())
            self.socket.connect(address)

    async def send(self, name: str, message: Any) -> None:
        await self.socket.send_multipart([name.encode(), encode(Packet(VERSION, 1, time.time(), [message]))])

    async def receive(self) -> tuple[str, list[Any], int]:
        """Return a packet's recipient, messages and size."""
        name, packet, *body = await self.socket.recv_multipart()
        return name.decode(), decode_packet(packet).messages, len(packet) + sum(map(len, body))


class StandIns:
    """Nodes that only renew leases and read the change feed."""

    def __init__(self, leader: Member, count: int) -> None:
        self.names = [hashlib.sha256(b"%d" % number).hexdigest()[:32] for number in range(count)]
        self.followers = self.names[::VOTERS]
        self.writes = Connections(leader.channels["coordination"], leader.node_id, self.names)
        self.feed = Connections(leader.channels["inference"], leader.node_id, self.followers)
        self.sessions: dict[str, int] = {}
        self.sent_at: dict[str, float] = {}
        self.latencies_s: list[float] = []
        self.feed_bytes = 0

    async def submit(self, name: str, number: int, entry: bytes) -> None:
        now = self.sent_at[name] = time.time()
        await self.writes.send(name, Event(SUBMIT, encode(Submit(number, [entry])), now, now + 30))

    async def read_responses(self) -> None:
        while True:
            name, messages, _ = await self.writes.receive()
            for response in (decode_submitted(message.args) for message in messages if type(message) is Event):
                if response.number:
                    self.latencies_s.append(time.time() - self.sent_at[name])
                elif isinstance(session := response.outcomes[0], int):
                    self.sessions[name] = session

    async def follow(self) -> None:
        for name in self.followers:
            now = time.time()
            await self.feed.send(name, Request(1, Follow.command, encode(Follow(0, 1, NEWEST)), now, now + 3600, True))
        while True:
            name, messages, size = await self.feed.receive()
            self.feed_bytes += size
            for part in (message for message in messages if type(message) is Part):
                if (part.index + 1) % (CREDIT // 2) == 0:
                    await self.feed.send(name, Credit(1, CREDIT // 2))

    async def renew(self) -> None:
        """Send evenly spaced renewals, which gives the leader the least to batch."""
        began, rate = time.monotonic(), RENEWALS_PER_S * len(self.names)
        for count, name in enumerate(itertools.cycle(self.names)):
            await asyncio.sleep(began + count / rate - time.monotonic())
            serial = 1 + count // len(self.names)
            spent = serial * NANO // 100
            wants = (
                Want(ACCOUNT, "requests", 1, 16),
                Want(ACCOUNT, "tokens", 1, 16_000),
                Want(ACCOUNT, "parallel", 8, 12, 8),
                Want(ACCOUNT, "money", spent, spent + NANO // 25, spent, 1 << 20),
            )
            take = encode_command(Take(name, 1, serial, wants, 603_000))
            entry = client_sessions.Run(self.sessions[name], serial, serial - 1, take)
            await self.submit(name, serial, client_sessions.encode(entry))


def voter(folder: Path, *seeds: str) -> Node:
    return Node(Config(port=0, http=False, workers=0, seeds=seeds, data_dir=folder, voters=VOTERS, insecure=1))


async def vote(folder: Path, seed: str) -> None:
    """Run the other voters until killed, and print a line once all of them vote."""
    async with contextlib.AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(voter(folder / str(n), seed)) for n in range(1, VOTERS)]
        while len(nodes[0].status()["voters"]) < VOTERS:  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(0.1)
        print(flush=True)
        await asyncio.Event().wait()


async def load(leader: Member, count: int, seconds: float) -> None:
    """Print a line once every node has its leases, and the results `seconds` later. Run until killed."""
    async with asyncio.TaskGroup() as tasks:
        stand_ins = StandIns(leader, count)
        tasks.create_task(stand_ins.read_responses())
        for name in stand_ins.names:
            await stand_ins.submit(name, 0, client_sessions.encode(client_sessions.Open()))
            await asyncio.sleep(0.001)
        while len(stand_ins.sessions) < count:  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(0.1)
        tasks.create_task(stand_ins.follow())
        tasks.create_task(stand_ins.renew())
        await asyncio.sleep(2 / RENEWALS_PER_S)
        stand_ins.latencies_s, stand_ins.feed_bytes = [], 0
        print(flush=True)
        await asyncio.sleep(seconds)
        results = {
            "writes": len(stand_ins.latencies_s),
            "median_ms": statistics.median(stand_ins.latencies_s) * 1000,
            "feed_bytes": stand_ins.feed_bytes / len(stand_ins.followers),
        }
        print(json.dumps(results), flush=True)


@contextlib.asynccontextmanager
async def child(*arguments: object) -> AsyncIterator[asyncio.StreamReader]:
    """Run this module in another process, wait for its first line, and yield its further output."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __spec__.name, *map(str, arguments), stdout=asyncio.subprocess.PIPE
    )
    try:
        await process.stdout.readline()
        yield process.stdout
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def main(count: int = 1000, seconds: int = 20) -> None:
    """Measure and print."""
    with tempfile.TemporaryDirectory() as folder:
        async with voter(Path(folder, "0")) as leader, child("vote", folder, leader.ready["gossip"]):
            await leader.mesh.state.propose(Limit(ACCOUNT, RULES))
            term = leader.status()["term"]
            async with child("load", msgspec.json.encode(leader.mesh.me).decode(), count, seconds) as output:
                began, began_cpu_s = time.monotonic(), time.process_time()
                results = json.loads(await output.readline())
                took_s, cpu_s = time.monotonic() - began, time.process_time() - began_cpu_s
                assert leader.status()["term"] == term, "the leader changed; run this on an idle machine"
            print(
                f"{count} nodes: {results['writes'] / took_s:.0f} writes/s, median {results['median_ms']:.1f} ms; "
                f"the leader uses {cpu_s / took_s:.2f} cores, {cpu_s / results['writes'] * 1e6:.0f} us a write; "
                f"a follower receives {results['feed_bytes'] / took_s / 1000:.0f} kB/s"
            )


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    # A stall on a busy machine must not move the leader.
    replica.Settings = partial(replica.Settings, election_timeout_ticks=500, disk_timeout_ticks=500)
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(8192, most_files), most_files))
    match sys.argv[1:]:
        case ["vote", folder, seed]:
            run(vote(Path(folder), seed))
        case ["load", leader, count, seconds]:
            run(load(msgspec.json.decode(leader, type=Member), int(count), float(seconds)))
        case arguments:
            run(main(*map(int, arguments)))
