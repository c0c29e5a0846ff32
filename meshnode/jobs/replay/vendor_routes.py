"""Directs each vendor's clients to a job's gateway, and maps their requests to its ordinary routes."""

from __future__ import annotations

import hmac
import re
from collections.abc import Collection, Mapping
from typing import NamedTuple

from starlette.types import Scope

from meshnode.core.config.vendors import VENDORS
from meshnode.gateway.app import PREFIX
from meshnode.models.gateway_address import GatewayAddress
from meshnode.models.request_types import PATHS

_GEMINI_PATH = re.compile(r"(?:v1\w*/)*models/(?P<model>[^/:]+):(?P<method>\w+)")


class Route(NamedTuple):
    """The parts of a request that are in its URL.

    prefix: of its model's name in the mesh. gemini: the fields that the "gemini" format adds to the body.
    """

    prefix: str = ""
    gemini: Mapping[str, str | bool] | None = None


class VendorRoutes:
    """offered: the mesh's model names. environment: the variables for the job.

    The base URLs start with the attempt's key, because scripts often set a key of their own, which is then ignored.
    Vendors other than OpenAI and Anthropic are served under /KEY/VENDOR if the mesh or the job has their key. The job
    keeps its own key for them, which scripts often pass along with an explicit URL.
    """

    def __init__(self, address: GatewayAddress, secrets: Mapping[str, str], offered: Collection[str]) -> None:
        self._key = address.key.encode()
        root = f"{address.base.removesuffix('/v1')}/{address.key}"
        self.environment = {**address.environment, **GatewayAddress(f"{root}/v1", address.key).vendor_environment}
        for vendor in VENDORS.values():
            own = vendor.key_variable(secrets)
            if vendor.base_variables[0] in self.environment or (own is None and vendor.wildcard not in offered):
                continue
            base, key = f"{root}/{vendor.name}", address.key if own is None else secrets[own]
            self.environment |= dict.fromkeys(vendor.base_variables, base if vendor.version else f"{base}/v1")
            usual, *aliases = vendor.key_variables  # GOOGLE_API_KEY may be a secret for Google's other services
            self.environment |= dict.fromkeys([usual, *(name for name in aliases if name not in secrets)], key)

    def rewrite(self, scope: Scope) -> Route:
        """Give a request an ordinary route and credential."""
        key, _, path = scope["path"].lstrip("/").partition("/")
        if not hmac.compare_digest(key.encode(errors="replace"), self._key):
            return Route()  # it needs the key in a header
        headers = [header for header in scope["headers"] if header[0] not in (b"authorization", b"x-api-key")]
        scope["headers"], route = [*headers, (b"x-api-key", self._key)], Route()
        name, _, rest = path.partition("/")
        if name == "gemini" and (named := _GEMINI_PATH.fullmatch(rest)):
            fields = {**named.groupdict(), "stream": named["method"] == "streamGenerateContent"}
            route, path = Route(gemini=fields), PATHS["chat"]
        elif name in VENDORS and VENDORS[name].compatible_base:
            route, path = Route(f"{name}/"), rest
        scope["path"] = PREFIX + path.removeprefix("v1/")  # clients disagree on whether a base URL includes it
        return route
