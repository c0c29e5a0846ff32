"""Connects a host's workers to a job's attempt, so that the job has one gateway and one log.

worker --HTTP--> WorkerGateway --TunnelRequest--> SharedAttempt --HTTP--> AttemptGateway
"""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import TypeAlias
from urllib.parse import urlsplit
from weakref import WeakSet

import httptools

from channels import forks
from consensus.machines.runs import RunRecord
from meshnode.errors import MeshError, Unreachable
from meshnode.gateway.app import MAX_BODY
from meshnode.jobs.parts import KIND
from meshnode.jobs.replay.notes import NOTES_VARIABLE
from meshnode.jobs.replay.redirects import Target
from meshnode.jobs.replay.server_checks import is_own_server
from meshnode.jobs.replay.shared_attempt import READ_BYTES, AppendOutput, JoinAttempt, TunnelRequest
from meshnode.jobs.startup._meshnode_redirect import CHECK_HEADER, GATEWAY_VARIABLE, TARGET_HEADER
from meshnode.mesh import Mesh
from meshnode.models.gateway_address import past_proxies
from meshnode.models.job_relay import BUDGETED_HEADER, RUN_HEADER, JobRelay
from meshnode.models.request_types import Backend
from meshnode.models.service import Models
from meshnode.programs.tasks.observation import uncached_runs
from meshnode.programs.tasks.run_context import split_payer
from meshnode.programs.tasks.timeouts import MAX_TIMEOUT_S

OUTPUT_S = 0.2

#: Gets a job's id, and the seconds for which its gateway has just held requests.
OnHeld: TypeAlias = Callable[[str, float], None]


class WorkerGateway:
    """This host's connection to one attempt. It ends with the attempt, or when the job's host is lost.

    environment: directs model clients here. output: a descriptor that leads to the job's log. stack: closed at the end.
    """

    def __init__(self, mesh: Mesh, models: Models, record: RunRecord, on_held: OnHeld) -> None:
        self._mesh, self._models, self._run_id, self._owner = mesh, models, record.run_id, record.owner
        self._broken = 0
        self._tasks: list[str] = []  # the inner run of each running task, or ""
        self._unsent, self._sending = b"", asyncio.Lock()
        self._on_held = on_held
        self._clients: WeakSet[asyncio.StreamWriter] = WeakSet()
        self.stack = AsyncExitStack()
        self.opened: asyncio.Future[MeshError | None] = asyncio.get_running_loop().create_future()
        self.running = asyncio.create_task(self._run())

    @asynccontextmanager
    async def task(self, payer: str) -> AsyncIterator[None]:
        """Run a task, and deliver its output. Raises Unreachable if its result may rest on a lost request."""
        broken, inner_run = self._broken, split_payer(payer)[1]
        self._tasks.append(inner_run)
        try:
            yield
        finally:
            self._tasks.remove(inner_run)
        await self._send_output()
        if self._broken != broken:
            raise Unreachable(f"{self._mesh.me.name} lost its connection to the job's host")

    async def _run(self) -> None:
        failure: MeshError = Unreachable("the job's attempt has ended")
        try:
            async for update in self._mesh.stream(self._owner, JoinAttempt(self._run_id), timeout_s=MAX_TIMEOUT_S):
                if isinstance(update, dict):
                    await self._open(update)
                    self.opened.set_result(None)
                else:
                    self._on_held(self._run_id, update)
        except (MeshError, OSError) as error:
            failure = Unreachable(f"cannot join the job: {error}")
        finally:
            self._broken += 1
            if not self.opened.done():
                self.opened.set_result(failure)
            await self.stack.aclose()

    async def _open(self, variables: dict[str, str]) -> None:
        enter = self.stack.enter_context
        server = enter(closing(await asyncio.start_server(self._serve, "127.0.0.1", 0, backlog=1024)))
        forks.claim(server, lambda one: [forks.bound_to(each.getsockname()) for each in one.sockets])
        theirs, mine = urlsplit(variables[GATEWAY_VARIABLE]).netloc, f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        notes = enter(tempfile.TemporaryDirectory(prefix="meshnode-notes-"))
        self._notes = enter(os.fdopen(os.open(Path(notes, "notes"), os.O_RDONLY | os.O_CREAT), "rb", 0))
        self.environment = {name: value.replace(theirs, mine) for name, value in variables.items()}
        self.environment |= {NOTES_VARIABLE: notes, **past_proxies()}
        self.relay = JobRelay(self.environment[GATEWAY_VARIABLE], self._run_id, self._models.known_price_of)
        self.stack.callback(self._disconnect)  # which also fails the relay's requests; it has no idle connections
        reading, self.output = os.pipe()
        self.stack.callback(os.close, self.output)
        os.set_blocking(reading, False)
        self._pipe = enter(os.fdopen(reading, "rb", 0))
        self.stack.callback(asyncio.create_task(self._follow_output()).cancel)

    def _disconnect(self) -> None:
        for writer in list(self._clients):
            writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Pass one request on. As in the job's own process, the gateway notices if its client gives up."""
        self._clients.add(writer)
        raw, headers, is_complete = bytearray(), dict[bytes, bytes](), asyncio.Event()
        parser = httptools.HttpRequestParser(
            SimpleNamespace(on_header=headers.setdefault, on_message_complete=is_complete.set)
        )
        with closing(writer), suppress(OSError, httptools.HttpParserError, httptools.HttpParserUpgrade):
            while not is_complete.is_set() and len(raw) <= MAX_BODY + READ_BYTES:  # the gateway rejects a larger one
                if not (data := await reader.read(READ_BYTES)):
                    return
                parser.feed_data(data)
                raw += data
            forwarding = asyncio.create_task(self._forward(bytes(raw), headers, writer))
            try:
                while await reader.read(READ_BYTES):
                    pass
            finally:
                forwarding.cancel()

    async def _forward(self, raw: bytes, headers: dict[bytes, bytes], writer: asyncio.StreamWriter) -> None:
        added = b"\r\nconnection: close"
        if self._run_id in uncached_runs:
            added += b"\r\ncache-control: no-cache"
        run = headers.get(RUN_HEADER.encode())
        if run is None and len(set(self._tasks)) == 1:  # a plain client does not name its run
            run = self._tasks[0].encode()
            added += f"\r\n{RUN_HEADER}: {self._tasks[0]}".encode()
        if run and run.decode("latin-1") in self._tasks:  # a payer names an inner run only if it has a budget
            added += f"\r\n{BUDGETED_HEADER}: 1".encode()
        with closing(writer), suppress(OSError, ValueError):  # the client is gone, or the attempt has ended
            try:
                if headers.get(CHECK_HEADER.encode()) == b"own":  # only this host can see its workers' servers
                    url = Target.parse(headers.get(TARGET_HEADER.encode(), b"")).url
                    is_own = await is_own_server(url, self.environment[GATEWAY_VARIABLE])
                    writer.write(b"HTTP/1.1 %d \r\n\r\n" % (200 if is_own else 403))
                    return
                request = TunnelRequest(self._run_id, raw.replace(b"\r\n", added + b"\r\n", 1), self._notes.readall())
                async for chunk in self._mesh.stream(self._owner, request, timeout_s=MAX_TIMEOUT_S):
                    writer.write(chunk)
                    await writer.drain()
            except MeshError:
                self._broken += 1

    async def _follow_output(self) -> None:
        while True:  # noqa: ASYNC110 - the pause batches the lines
            await asyncio.sleep(0 if await self._send_output() else OUTPUT_S)

    async def _send_output(self) -> bool:
        """Return whether there was any. An incomplete line waits while a task may complete it."""
        async with self._sending:
            data = self._unsent + (b"" if self._pipe.closed else self._pipe.read(READ_BYTES) or b"")
            end = data.rfind(b"\n") + 1 if self._tasks and len(data) < READ_BYTES else len(data)
            lines, self._unsent = data[:end].splitlines(), data[end:]
            if lines:
                text = "".join(f"[{self._mesh.me.name}] {line.decode(errors='replace')}\n" for line in lines)
                with suppress(MeshError):
                    await self._mesh.request(self._owner, AppendOutput(self._run_id, text))
        return bool(lines)


class WorkerGateways:
    """A node's connections to the attempts that it works for."""

    def __init__(self, mesh: Mesh, models: Models, on_held: OnHeld) -> None:
        self._mesh, self.models, self._on_held = mesh, models, on_held
        self._open: dict[tuple[str, int], WorkerGateway] = {}

    async def join(self, run_id: str, epoch: int = 0) -> WorkerGateway:
        """Connect to a job's attempt. Raises Unreachable."""
        state = self._mesh.state
        if (record := state.machine.runs.get(run_id)) is None or record.epoch < epoch:
            await state.barrier("linearizable")
            record = state.machine.runs.get(run_id)
        if record is None or epoch not in (0, record.epoch):
            raise Unreachable("the job's attempt has ended")
        if (gateway := self._open.get(key := (run_id, record.epoch))) is None:
            gateway = self._open[key] = WorkerGateway(self._mesh, self.models, record, self._on_held)
            gateway.running.add_done_callback(lambda _: self._open.pop(key))
        if (failure := await asyncio.shield(gateway.opened)) is not None:
            raise failure
        return gateway

    async def backend_for(self, run_id: str) -> Backend | None:
        """Return the way to a job's gateway, for a deployed program that the job pays for. None for another run."""
        if (record := self._mesh.state.machine.runs.get(run_id)) is not None and record.spec.kind == KIND:
            return (await self.join(run_id)).relay.ask
        return None

    async def close(self) -> None:
        """End all connections."""
        tasks = [gateway.running for gateway in self._open.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
