"""The access level of each route.

A plain `Route` needs read access for GET and HEAD and the node token for anything else, so a new route is protected by
default. An `AccessRoute` declares an exception.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Literal, TypeAlias

from starlette.routing import BaseRoute, Match, Route
from starlette.types import Scope

#: public: anyone. read: anyone if `http_read` is open, otherwise a credential with read access.
#: session: always a credential with read access. program: the node token or an API key.
#: admin: the node token.
Access: TypeAlias = Literal["public", "read", "session", "program", "admin"]

SAFE_METHODS = frozenset({"GET", "HEAD"})


class AccessRoute(Route):
    """A route with an explicit access level."""

    def __init__(self, access: Access, path: str, endpoint: Callable[..., Any], method: str = "GET") -> None:
        super().__init__(path, endpoint, methods=[method])
        self.access = access


def required_access(routes: Iterable[BaseRoute], scope: Scope) -> Access:
    """Return the access level of the route that the router will choose for this request."""
    route = next((route for route in routes if route.matches(scope)[0] is Match.FULL), None)
    if isinstance(route, AccessRoute):
        return route.access
    return "read" if scope["method"] in SAFE_METHODS else "admin"
