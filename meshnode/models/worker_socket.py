"""A node's worker processes ask the mesh's models here, by a socket of their own (`meshnode.core.host.unix_socket`).

It costs a call less than HTTP does, and a program needs no key. Each worker has one connection for all its calls. A
frame is MessagePack:

    to the node     Asked(id, call); without a call: nobody waits for that answer any more
    to the worker   Answered(id, part): the parts of an answer, the last of them without one, or with an error
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import msgspec

from meshnode.core.host.unix_socket import LocalDoor, framed, read_frame
from meshnode.errors import MeshError
from meshnode.models.remote_endpoints import Part, told
from meshnode.models.request_types import Backend, Call

#: Tells worker processes where the door is; no setting of a node.
DOOR_VARIABLE = "_MESHNODE_MODELS_DOOR"
FRAME_BYTES = 80 * 1024 * 1024


class Asked(msgspec.Struct, array_like=True, frozen=True):
    """A call, or None: the end of its caller's patience."""

    id: int
    call: Call | None = None


class Answered(msgspec.Struct, array_like=True, frozen=True):
    """A part of an answer; None: that was all, or `code` (as `meshnode.errors` has it) says why there is no more."""

    id: int
    part: Part | None = None
    endpoint: str = ""
    code: str = ""
    message: str = ""
    retry_after_s: float = 0.0


encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Asked).decode


class WorkerDoor:
    """Open from `open` to `close`. `environment`: what tells worker processes of it."""

    def __init__(self, ask: Backend) -> None:
        self._ask = ask
        self._door = LocalDoor(self._talk)
        self.open, self.close = self._door.open, self._door.close

    @property
    def environment(self) -> Mapping[str, str]:
        """Variables for the environment of worker processes."""
        return {DOOR_VARIABLE: self._door.path}

    async def _talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answering: dict[int, asyncio.Task[None]] = {}
        try:
            while True:
                asked = _decode(await read_frame(reader, FRAME_BYTES))
                if asked.call is not None and asked.id not in answering:
                    task = asyncio.get_running_loop().create_task(self._answer(asked.id, asked.call, writer))
                    answering[asked.id] = task
                    task.add_done_callback(lambda _, number=asked.id: answering.pop(number, None))  # type: ignore[misc]
                elif (cancelled := answering.get(asked.id)) is not None:
                    cancelled.cancel()
        finally:
            tasks = list(answering.values())
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _answer(self, number: int, call: Call, writer: asyncio.StreamWriter) -> None:
        last = Answered(number)
        try:
            answer = await self._ask(call)
            parts = told(answer)
            try:
                async for part in parts:
                    writer.write(framed(encode(Answered(number, part, answer.endpoint))))
                    await writer.drain()
            finally:
                await parts.aclose()
        except ConnectionError:
            return  # the worker went
        except MeshError as error:
            last = Answered(number, None, "", error.code, str(error), error.retry_after_s)
        writer.write(framed(encode(last)))
