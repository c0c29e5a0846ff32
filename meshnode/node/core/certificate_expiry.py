"""Warns in the log and in `/health` before one of a node's own certificates expires."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from meshnode.core.logs import get_logger

if TYPE_CHECKING:
    from meshnode.cluster.security.keyed_mesh import MeshSecurity
    from meshnode.server.tls import ServerTls

log = get_logger("meshnode.security")

DAY_S = 86_400
WARNING_DAYS = 30
_CHECK_S = 3600.0  # not a day, because this clock stops while the host sleeps
#: The name of each kind of certificate, and how to renew it.
_KINDS = {
    "node": ("the node certificate", "renew it with `meshnode ca sign`, then run `meshnode keys reload`"),
    "tls": ("the TLS certificate", "renew it, then restart the node"),
}


@dataclass(frozen=True)
class CertificateExpiry:
    """The certificates that a node has loaded, which may be older than their files."""

    secured: MeshSecurity | None
    tls: ServerTls | None

    def health(self) -> dict[str, Any]:
        """Return the `certificates` component. `expires` has the Unix time of each kind of certificate."""
        ends = {
            "node": self.secured.certificate_expires if self.secured else None,
            "tls": self.tls.expires if self.tls else None,
        }
        expires = {kind: end for kind, end in ends.items() if end is not None}
        now = time.time()
        problems = [_problem(kind, end, now) for kind, end in expires.items() if end - now < WARNING_DAYS * DAY_S]
        if not problems:
            return {"status": "ok" if expires else "off", "expires": expires}
        status = "degraded" if min(expires.values()) > now else "failed"
        return {"status": status, "expires": expires, "problem": "; ".join(problems)}

    async def warn(self) -> None:
        """Log the component's problem now and then daily, until cancelled."""
        warned_at = 0.0
        while True:
            if abs(time.time() - warned_at) >= DAY_S and (problem := self.health().get("problem")):
                warned_at = time.time()
                log.warning(problem)
            await asyncio.sleep(_CHECK_S)


def _problem(kind: str, end: float, now: float) -> str:
    name, advice = _KINDS[kind]
    days = round((end - now) / DAY_S)
    if days > 1:
        when = f"expires in {days} days,"
    elif end > now:
        when = "expires"
    else:
        when = "expired"
    return f"{name} {when} on {time.strftime('%Y-%m-%d at %H:%M UTC', time.gmtime(end))}: {advice}"
