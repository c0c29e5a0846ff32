"""Stub nodes in one process: each has its own TCP port and slots, and replies to a task after a model's latency.

`python -m benchmarks.coordinator.stub_nodes NODES LATENCY_S` prints the addresses and serves until it is ended. The
stubs speak the inference channel's protocol, and nothing else: no gossip, and no program runs.
"""

from __future__ import annotations

import heapq
import random
import sys
import time
from collections import defaultdict

import msgspec
import zmq

from channels.codec import MessagePackCodec
from channels.envelope import VERSION, Packet, Request, Response
from meshnode.account import Account, step_of
from meshnode.core.host import file_descriptors
from meshnode.core.serialization import pack
from meshnode.programs.tasks.observation import fact
from meshnode.programs.tasks.result import Observed, TaskReply
from meshnode.usage import Use

SLOTS = 8
QUESTION = "A shop sells {} boxes of 6 eggs, and 7 boxes of 12. How many boxes of 12 does it sell?"
PREDICTION = {
    "reasoning": "The question states the number of boxes of 12, so nothing needs computing. " * 3,
    "answer": "7",
}

#: A reply as a DSPy program with one predictor gives it, about 900 bytes.
_REPLY = TaskReply(
    pack(PREDICTION),
    score=1.0,
    worker="1",
    version="3f2a9c1d7e4b",
    account=Account([Use("small", 1, 0, 310, 62)], [step_of("predict", {"question": QUESTION}, PREDICTION)]),
    observed=Observed((fact("models", "small", {"temperature": 0.0}), fact("served_by", "small", "small-2025"))),
)


def serve(nodes: int, latency_s: float) -> None:
    socket = zmq.Context().socket(zmq.ROUTER)
    addresses = [f"tcp://127.0.0.1:{socket.bind_to_random_port('tcp://127.0.0.1')}" for _ in range(nodes)]
    print(*addresses, flush=True)
    codec, rng = MessagePackCodec(), random.Random()
    free_at: dict[bytes, list[float]] = defaultdict(lambda: [0.0] * SLOTS)  # a heap for each node
    due: list[tuple[float, int, bytes, bytes]] = []
    while True:
        if socket.poll(max(1, 1000 * (due[0][0] - time.time())) if due else None):
            while socket.poll(0):
                link, frame, now = socket.recv(), socket.recv(), time.time()
                for request in codec.decode(frame).messages:
                    if isinstance(request, Request):
                        seconds, slots = latency_s * rng.uniform(0.5, 1.5), free_at[link]
                        reply = msgspec.structs.replace(_REPLY, seconds=seconds, in_line=int(slots[0] > now))
                        heapq.heapreplace(slots, ends_at := max(now, slots[0]) + seconds)
                        heapq.heappush(due, (ends_at, request.id, link, msgspec.msgpack.encode(reply)))
        now = time.time()
        while due and due[0][0] <= now:
            _, call, link, body = heapq.heappop(due)
            socket.send(link, zmq.SNDMORE)
            socket.send(codec.encode(Packet(VERSION, 1, now, [Response(call, True, body)])))


if __name__ == "__main__":
    file_descriptors.raise_limit()
    serve(int(sys.argv[1]), float(sys.argv[2]))
