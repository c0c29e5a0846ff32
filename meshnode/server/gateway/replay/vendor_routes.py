"""Directs each vendor's clients to a job's gateway, and maps their requests to its ordinary routes."""

from __future__ import annotations

import hmac
from collections.abc import Collection, Mapping

from starlette.types import Scope

from meshnode.core.config.vendors import VENDORS
from meshnode.models.gateway_address import GatewayAddress
from meshnode.server.gateway.app import PREFIX
from meshnode.server.gateway.authentication import bearer_of


class VendorRoutes:
    """offered: the mesh's model names. environment: the variables for the job.

    An OpenAI-compatible vendor is served under /VENDOR/v1 if the mesh or the job has its key. Scripts often pass such a
    key along with an explicit URL, so the job keeps its own, and may present it here.
    """

    def __init__(self, address: GatewayAddress, secrets: Mapping[str, str], offered: Collection[str]) -> None:
        self._authorization = (b"authorization", f"Bearer {address.key}".encode())
        self._keys: dict[str, bytes] = {}  # by vendor
        self.environment = dict(address.environment)
        root = address.base.removesuffix("/v1")
        for vendor in VENDORS.values():
            own, key = vendor.key_variable(secrets), address.key
            if vendor.name in ("openai", "anthropic"):
                base = root if vendor.version else address.base
            elif vendor.compatible_base and (own or vendor.wildcard in offered):
                base, key = f"{root}/{vendor.name}/v1", secrets[own].strip() if own else key
                self._keys[vendor.name] = key.encode(errors="replace")
            else:
                continue
            self.environment |= dict.fromkeys(vendor.base_variables, base) | dict.fromkeys(vendor.key_variables, key)

    def rewrite(self, scope: Scope) -> str:
        """Give a request an ordinary route, and return the prefix of its model's name in the mesh."""
        vendor, _, rest = scope["path"].lstrip("/").partition("/")
        if (key := self._keys.get(vendor)) is not None:
            scope["path"] = f"/{rest}"
            if hmac.compare_digest(bearer_of(dict(scope["headers"])), key):
                scope["headers"] = [*scope["headers"], self._authorization]
        # Clients disagree on whether Anthropic's base URL includes /v1.
        if not scope["path"].startswith(PREFIX):
            scope["path"] = PREFIX + scope["path"].lstrip("/")
        return "" if key is None else f"{vendor}/"
