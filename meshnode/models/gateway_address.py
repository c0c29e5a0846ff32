"""The gateway's address and API key, passed to worker processes through the environment."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode, urlsplit

import msgspec

from meshnode.errors import AppError

#: Internal variables for worker processes, not node settings.
BASE_VARIABLE = "_MESHNODE_MODELS_BASE"
KEY_VARIABLE = "_MESHNODE_MODELS_KEY"


class GatewayAddress(msgspec.Struct, frozen=True):
    """A gateway's API key and its base URL for OpenAI clients, e.g. "http://127.0.0.1:7705/v1"."""

    base: str
    key: str

    @classmethod
    def at(cls, http: str, key: str) -> GatewayAddress:
        """Return the gateway address of a node that serves HTTP at "host:port"."""
        return cls(f"http://{http}/v1", key)

    @property
    def environment(self) -> Mapping[str, str]:
        """Variables for the environment of worker processes."""
        return {BASE_VARIABLE: self.base, KEY_VARIABLE: self.key, **self.no_proxy_environment()}

    @property
    def vendor_environment(self) -> Mapping[str, str]:
        """Variables that direct the OpenAI and Anthropic SDKs and LiteLLM here."""
        variables: dict[str, str] = {}
        for vendor, base in (("OPENAI", self.base), ("ANTHROPIC", self.base.removesuffix("/v1"))):
            variables |= {f"{vendor}_BASE_URL": base, f"{vendor}_API_BASE": base, f"{vendor}_API_KEY": self.key}
        return variables

    def no_proxy_environment(self) -> Mapping[str, str]:
        """Return variables that make clients bypass HTTP_PROXY for the gateway and localhost.

        Empty if no proxy is configured.
        """
        return past_proxies(urlsplit(self.base).hostname or "")

    def key_for(self, *, user: str = "", program: str = "", run: str = "", mark: str = "") -> str:
        """Return the API key with an attribution suffix, used for limits and spend reports."""
        attribution = {"user": user, "program": program, "run": run, "mark": mark}
        suffix = urlencode({name: value for name, value in attribution.items() if value})
        return f"{self.key}/{suffix}" if suffix else self.key

    def __repr__(self) -> str:
        return f"GatewayAddress({self.base!r})"  # without the key: it may end up in a log


def past_proxies(*hosts: str) -> Mapping[str, str]:
    """Return NO_PROXY and no_proxy with localhost and `hosts` added; empty if no proxy applies.

    By default clients also proxy requests for 127.0.0.1, which the proxy would send to itself.
    """
    if not any(os.environ.get(name) for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY")):
        return {}
    named = (os.environ.get("no_proxy") or os.environ.get("NO_PROXY") or "").replace(" ", "")
    if named == "*":
        return {}
    value = ",".join(dict.fromkeys([*filter(None, named.split(",")), "localhost", "127.0.0.1", "::1", *hosts]))
    return {"NO_PROXY": value, "no_proxy": value}


def job_hook() -> Any:
    """Return the module that sends all of this process's model requests to a job's gateway, if there is one."""
    hook = sys.modules.get("_meshnode_redirect")
    return hook if hook is not None and hook.GATEWAY else None


def worker_gateway_address() -> GatewayAddress:
    """Return this worker's gateway address. Raises AppError outside a worker."""
    base, key = os.environ.get(BASE_VARIABLE), os.environ.get(KEY_VARIABLE)
    if not base or not key:
        raise AppError(
            "no model gateway is available in this process: run the program on a node that serves "
            "HTTP, connect first (meshnode.connect), or use the output of `meshnode models env`"
        )
    return GatewayAddress(base, key)
