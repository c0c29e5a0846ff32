"""The response of POST /evaluate when many rows are released at once."""

import json

from meshnode.evaluation.results import Row
from meshnode.server.routes import evaluate


async def test_a_burst_of_rows_is_sent_in_order_and_in_bounded_pieces(monkeypatch):
    monkeypatch.setattr(evaluate, "BEHIND_BYTES", 10_000)
    pieces = []

    async def send(message):
        pieces.append(message.get("body", b""))

    reply = evaluate._Reply(send)
    for index in range(3000):
        reply.row(Row(index, 1.0))
    assert len(reply._rows.in_memory) < 3000
    await reply.finish(200, {"result": {}})
    await reply.caught_up()
    *rows, last = map(json.loads, b"".join(pieces).splitlines())
    assert ([line["row"]["index"] for line in rows], last) == (list(range(3000)), {"result": {}})
    assert max(map(len, pieces)) < 11_000
