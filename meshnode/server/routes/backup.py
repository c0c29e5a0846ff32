"""`GET /backup` streams a backup of the mesh. It needs the node token, since it has key hashes and all runs."""

from __future__ import annotations

from collections.abc import AsyncIterator

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from meshnode.backup.collect import Backups
from meshnode.backup.records import SIGNATURE, End, Record, RecordEncoder
from meshnode.core.server_audit import audit_on_server
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import MeshError
from meshnode.server.access_rules import AccessRoute
from meshnode.server.routes import node_of

_EXTERNAL_VARIABLES = "shared variables are missing, because they are stored outside the mesh; back up that server too"


async def take_backup(request: Request) -> Response:
    """Stream a backup."""
    node = node_of(request)
    mesh_id = str(node.ready["mesh_id"])
    warnings = [] if node.config.variables_url is None else [_EXTERNAL_VARIABLES]
    records = Backups(node.mesh, lambda: mesh_id, node.config.data_dir).take(node.status()["term"], warnings)
    header = await anext(records)  # so that a mesh without a leader gets an error response
    await audit_on_server(node.mesh, "backup.take", target=mesh_id)
    return StreamingResponse(_encode(header, records), media_type="application/octet-stream")


async def _encode(header: Record, records: AsyncIterator[Record]) -> AsyncIterator[bytes]:
    encoder = RecordEncoder()
    yield SIGNATURE + encoder.encode(header)
    try:
        async for record in records:
            yield encoder.encode(record)
    except MeshError as error:
        yield encoder.encode(End(failure=hide_in_text(str(error))))


ROUTES = [AccessRoute("admin", "/backup", take_backup)]
