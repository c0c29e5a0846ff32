"""The running workers of one app."""

from __future__ import annotations

from dataclasses import dataclass

from meshnode.shipping.overlay import Environment
from meshnode.state.notify_workers import VariablePusher
from meshnode.workers.ecosystems.role_processes import RoleProcesses
from meshnode.workers.pool import WorkerPool
from meshnode.workers.process_host import ProcessHost


@dataclass(eq=False)
class Workers:
    """A started pool, and the pusher of its variables. host: starts its processes.

    Of a hosted app: installed: its packages. roles: those of its ecosystems.
    """

    pool: WorkerPool
    pushing: VariablePusher | None = None
    host: ProcessHost | None = None
    installed: Environment | None = None
    roles: RoleProcesses | None = None

    async def close(self) -> None:
        """Stop the processes and the pusher."""
        if self.pushing is not None:
            self.pushing.stop()
        if self.roles is not None:
            await self.roles.close()
        await self.pool.close()
