"""Many streams share the event loop, and a pumped stream ends with its reader."""

import asyncio
from unittest.mock import Mock

import pytest

from meshnode.models.responses.sources import (
    DELIVERIES_PER_ITERATION,
    PAUSE_BYTES,
    DeliveryQueue,
    Pump,
    PushSource,
    delivery_queue,
)
from meshnode.models.responses.stream import ResponseStream
from tests.support.waiting import until


async def test_a_backlog_is_delivered_in_turns_and_merged() -> None:
    written = []
    sources = [PushSource(Mock(), delivery_queue()) for _ in range(3 * DELIVERIES_PER_ITERATION)]
    pipes = [asyncio.create_task(ResponseStream(one).pipe(lambda data: not written.append(data))) for one in sources]
    await asyncio.sleep(0)
    for source in sources:
        source.feed(b"a")
    await asyncio.sleep(0)
    assert written == [b"a"] * DELIVERIES_PER_ITERATION
    for source in sources[DELIVERIES_PER_ITERATION:]:
        source.feed(b"b")
    await until(lambda: len(written) == len(sources))
    assert set(written[DELIVERIES_PER_ITERATION:]) == {b"ab"}
    for source in sources:
        source.end()
    await asyncio.gather(*pipes)


async def test_a_failing_writer_ends_only_its_own_stream() -> None:
    queue, producer, written = DeliveryQueue(), Mock(), []
    broken, healthy = PushSource(producer, queue), PushSource(Mock(), queue)
    failing = asyncio.create_task(ResponseStream(broken).pipe(Mock(side_effect=OSError("gone"))))
    piping = asyncio.create_task(ResponseStream(healthy).pipe(lambda data: not written.append(data)))
    await asyncio.sleep(0)
    broken.feed(b"a")
    healthy.feed(b"b")
    with pytest.raises(OSError, match="gone"):
        await failing
    producer.abort.assert_called_once()
    assert written == [b"b"]
    healthy.end()
    await piping


class Endless:
    def __init__(self) -> None:
        self.sent, self.is_closed = 0, False

    async def __anext__(self) -> bytes:
        assert self.sent < 10 * PAUSE_BYTES
        self.sent += 1024
        return bytes(1024)

    async def aclose(self) -> None:
        self.is_closed = True


@pytest.mark.parametrize("is_dropped", [False, True])
async def test_a_pump_pauses_for_its_reader_and_ends_with_it(is_dropped: bool) -> None:
    stream = Endless()
    source = Pump(stream).start()
    assert len(await anext(source)) == stream.sent == PAUSE_BYTES + 1024
    assert len(await anext(source)) == stream.sent / 2
    if is_dropped:
        del source
    else:
        await source.aclose()
    await until(lambda: stream.is_closed)
    assert stream.sent < 4 * PAUSE_BYTES
