"""Directs each vendor's clients to a job's gateway, and maps their requests to its ordinary routes."""

from __future__ import annotations

import hmac
import re
from collections.abc import Collection, Mapping
from typing import NamedTuple
from urllib.parse import parse_qs

from starlette.types import Scope

from meshnode.core.config.vendors import VENDORS
from meshnode.models.gateway_address import GatewayAddress
from meshnode.models.request_types import PATHS
from meshnode.server.gateway.app import PREFIX
from meshnode.server.gateway.authentication import bearer_of

_GEMINI_PATH = re.compile(r"(?:v1\w*/)*models/(?P<model>[^/:]+):(?P<method>\w+)")


class Route(NamedTuple):
    """The parts of a request that are in its URL.

    prefix: of its model's name in the mesh. gemini: the fields that the "gemini" format adds to the body.
    """

    prefix: str = ""
    gemini: Mapping[str, str | bool] | None = None


class VendorRoutes:
    """offered: the mesh's model names. environment: the variables for the job.

    Vendors other than OpenAI and Anthropic are served under /VENDOR if the mesh or the job has their key. Scripts often
    pass such a key along with an explicit URL, so the job keeps its own, and may present it here.
    """

    def __init__(self, address: GatewayAddress, secrets: Mapping[str, str], offered: Collection[str]) -> None:
        self._authorization = (b"authorization", f"Bearer {address.key}".encode())
        self._keys: dict[str, bytes] = {}  # by vendor
        self.environment = dict(address.environment)
        for vendor in VENDORS.values():
            own, key, base = vendor.key_variable(secrets), address.key, address.base.removesuffix("/v1")
            if vendor.name not in ("openai", "anthropic"):
                if own is None and vendor.wildcard not in offered:
                    continue
                base, key = f"{base}/{vendor.name}", key if own is None else secrets[own].strip()
                self._keys[vendor.name] = key.encode(errors="replace")
            self.environment |= dict.fromkeys(vendor.base_variables, base if vendor.version else f"{base}/v1")
            usual, *aliases = vendor.key_variables  # GOOGLE_API_KEY may be a secret for Google's other services
            self.environment |= dict.fromkeys([usual, *(name for name in aliases if name not in secrets)], key)

    def rewrite(self, scope: Scope) -> Route:
        """Give a request an ordinary route and credential."""
        vendor, _, rest = scope["path"].lstrip("/").partition("/")
        route = Route()
        if (key := self._keys.get(vendor)) is not None:
            headers, query = dict(scope["headers"]), parse_qs(scope["query_string"].decode("latin-1"))
            given = bearer_of(headers) or headers.get(b"x-goog-api-key") or query.get("key", [""])[0].encode()
            if hmac.compare_digest(given, key):
                scope["headers"] = [*scope["headers"], self._authorization]
            if vendor == "gemini" and (named := _GEMINI_PATH.fullmatch(rest)):
                fields = {**named.groupdict(), "stream": named["method"] == "streamGenerateContent"}
                route, rest = Route(gemini=fields), PATHS["chat"]
            elif vendor != "gemini":
                route = Route(f"{vendor}/")
            scope["path"] = f"/{rest}"
        # Clients disagree on whether Anthropic's base URL includes /v1.
        if not scope["path"].startswith(PREFIX):
            scope["path"] = PREFIX + scope["path"].lstrip("/")
        return route
