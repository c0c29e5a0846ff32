"""Dashboard sign-in: exchanges a credential with read access for a session cookie."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from meshnode.server.access_rules import AccessRoute
from meshnode.server.credentials import LINK_LIFETIME_S, SESSION_LIFETIME_S, Credentials, session_cookie_name
from meshnode.server.responses import json_response


async def get_identity(request: Request) -> Response:
    """Return the sender's identity, or null for an anonymous reader."""
    return json_response({"actor": None if request.user is None else request.user.actor})


async def sign_in(request: Request) -> Response:
    """Start a session. A session cannot renew itself."""
    response = await get_identity(request)
    if request.user.is_link or not request.user.is_session:
        credentials: Credentials = request.app.state.credentials
        _set_cookie(request, response, credentials.new_session(request.user), SESSION_LIFETIME_S)
    return response


async def create_link(request: Request) -> Response:
    """Return the path of a sign-in link. Its code is in the fragment, which reaches no log, proxy or link preview."""
    credentials: Credentials = request.app.state.credentials
    return json_response({"path": f"/#sign-in={credentials.new_link()}", "lifetime_s": LINK_LIFETIME_S})


async def sign_out(request: Request) -> Response:
    """Delete the browser's session cookie."""
    response = json_response({"actor": None})
    _set_cookie(request, response, "", 0)
    return response


def _set_cookie(request: Request, response: Response, value: str, lifetime_s: int) -> None:
    # Behind a proxy that terminates TLS, only the Origin header shows the browser's scheme.
    is_tls = request.scope["scheme"] == "https" or request.headers.get("origin", "").startswith("https://")
    name = session_cookie_name(request.headers.get("host", "").encode("latin-1"))
    response.set_cookie(name, value, max_age=lifetime_s, secure=is_tls, httponly=True, samesite="strict")


ROUTES = [
    Route("/sign-in", get_identity),
    AccessRoute("session", "/sign-in", sign_in, "POST"),
    Route("/sign-in/link", create_link, methods=["POST"]),
    AccessRoute("session", "/sign-out", sign_out, "POST"),
]
