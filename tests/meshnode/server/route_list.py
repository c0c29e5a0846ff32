"""Lists the routes of the HTTP app."""

from __future__ import annotations

from typing import Any

from starlette.applications import Starlette
from starlette.routing import Route

from meshnode.server.access_control import AccessControl
from meshnode.server.app import _AdmissionControl


def routes_of(app: Any) -> list[Route]:
    assert isinstance(app, AccessControl)
    assert isinstance(app._app, _AdmissionControl)
    inner = app._app.app
    assert isinstance(inner, Starlette)
    return [route for route in inner.routes if isinstance(route, Route)]
