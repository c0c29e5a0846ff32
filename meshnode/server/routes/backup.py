"""`GET /backup` streams a backup of the mesh. It needs the node token, since it has key hashes and all runs.

An incomplete backup is an HTTP error too, unless the request has `?incomplete=true`. If a node is down, that is an
error response. A gap that is found later can only end the connection.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from starlette.requests import Request
from starlette.responses import Response

from meshnode.backup.collect import Backups
from meshnode.backup.records import SIGNATURE, End, Record, RecordEncoder
from meshnode.core.server_audit import audit_on_server
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import MeshError
from meshnode.server.access_rules import AccessRoute
from meshnode.server.routes import Download, node_of

_EXTERNAL_VARIABLES = "shared variables are missing, because they are stored outside the mesh; back up that server too"


async def take_backup(request: Request) -> Response:
    """Stream a backup."""
    node = node_of(request)
    mesh_id = str(node.ready["mesh_id"])
    notes = [] if node.config.variables_url is None else [_EXTERNAL_VARIABLES]
    allow_incomplete = request.query_params.get("incomplete") == "true"
    backups = Backups(node.mesh, lambda: mesh_id, node.config.data_dir)
    records = backups.take(node.status()["term"], notes, allow_incomplete=allow_incomplete)
    header = await anext(records)  # so that an early failure gets an error response
    await audit_on_server(node.mesh, "backup.take", target=mesh_id)
    return Download(_encode(header, records, allow_incomplete), media_type="application/octet-stream")


async def _encode(header: Record, records: AsyncIterator[Record], allow_incomplete: bool) -> AsyncIterator[bytes]:
    encoder = RecordEncoder()
    yield SIGNATURE + encoder.encode(header)
    record = header
    try:
        async for record in records:
            yield encoder.encode(record)
    except MeshError as error:
        yield encoder.encode(End(failure=hide_in_text(str(error))))
        raise
    if isinstance(record, End) and record.warnings and not allow_incomplete:
        raise MeshError(f"the backup is incomplete: {record.warnings[0]}")


ROUTES = [AccessRoute("admin", "/backup", take_backup)]
