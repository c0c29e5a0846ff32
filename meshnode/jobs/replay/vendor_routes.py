"""Directs each vendor's clients to a job's gateway, and maps their requests to its ordinary routes."""

from __future__ import annotations

import hmac
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from starlette.types import Scope

from meshnode.core.config.vendors import VENDORS
from meshnode.errors import InvalidInput
from meshnode.gateway.app import PREFIX
from meshnode.jobs.attempt import UserShell
from meshnode.jobs.replay.shell_variables import OWN_BASE, ShellVariables, with_query
from meshnode.jobs.startup._meshnode_redirect import DIRECT_VARIABLE, GATEWAY_VARIABLE, ROUTE, is_direct
from meshnode.models.gateway_address import GatewayAddress
from meshnode.models.request_types import PATHS

_GEMINI_PATH = re.compile(r"(?:v1\w*/)*models/(?P<model>[^/:]+):(?P<method>\w+)")


class Route(NamedTuple):
    """The parts of a request that are in its URL.

    prefix: of its model's name in the mesh. gemini: the fields that the "gemini" format adds to the body.
    is_redirect: the request names its URL in a header; see `redirects`. url: the one that a program without hooks
    has meant. error: why the request has no destination.
    """

    prefix: str = ""
    gemini: Mapping[str, str | bool] | None = None
    is_redirect: bool = False
    url: str = ""
    error: InvalidInput | None = None


@dataclass(frozen=True)
class JobVariables:
    """The variables that a job brings. dotenv_names: those that its `.env` files set. direct: its exempt hosts."""

    secrets: Mapping[str, str] = field(default_factory=dict, repr=False)
    env: Mapping[str, str] = field(default_factory=dict)
    dotenv_names: Collection[str] = ()
    direct: Collection[str] = ()
    shell: UserShell | None = None

    @property
    def provider_variables(self) -> Mapping[str, str]:
        """The job's own provider keys and base URLs."""
        bases = {name for vendor in VENDORS.values() for name in vendor.base_variables}
        return {**{name: value for name, value in self.env.items() if name in bases}, **self.secrets}


class VendorRoutes:
    """offered: the mesh's model names. environment: the variables for the job.

    The base URLs start with the attempt's key, because scripts often set a key of their own, which is then ignored.
    Vendors other than OpenAI and Anthropic are served under /KEY/VENDOR if the mesh or the job has their key. The job
    keeps its own keys, which scripts pass to URLs that they name. It also keeps a base URL that the gateway would not
    use in its place; the hooks then redirect those requests.
    """

    def __init__(self, address: GatewayAddress, job: JobVariables, offered: Collection[str]) -> None:
        self._key = address.key.encode()
        root, given = f"{address.base.removesuffix('/v1')}/{address.key}", job.provider_variables
        usual = GatewayAddress(f"{root}/v1", address.key).vendor_environment
        self.environment = {**address.environment, GATEWAY_VARIABLE: root, DIRECT_VARIABLE: " ".join(job.direct)}
        self._shell: ShellVariables | None = None
        self._proxy = job.shell and job.shell.proxy
        if job.shell is not None:
            self._shell = ShellVariables(root, address.key, job.shell, job.direct, offered)
            self.environment |= self._shell.environment
            return
        for vendor in VENDORS.values():
            own, is_usual = vendor.key_variable(job.secrets), vendor.base_variables[0] in usual
            if own is None and not is_usual and vendor.wildcard not in offered:
                continue
            own_base = vendor.base(given)
            is_kept = (own is None or is_direct(own_base, job.direct)) if own_base else False
            if not is_kept and (own_base or not set(vendor.base_variables) & set(job.dotenv_names)):
                base = f"{root}/{vendor.name}" + ("" if vendor.version else "/v1")
                self.environment |= {name: usual.get(name, base) for name in vendor.base_variables}
            first, *aliases = vendor.key_variables  # GOOGLE_API_KEY may be a secret for Google's other services
            names = [name for name in (first, *aliases) if name != own and (name == first or name not in job.secrets)]
            self.environment |= dict.fromkeys(names, address.key if own is None else job.secrets[own])

    def rewrite(self, scope: Scope) -> Route:
        """Give a request an ordinary route and credential."""
        if self._proxy and (origin := self._proxy.origins.get(scope["client"])):
            path = scope["raw_path"].decode("latin-1")
            return Route(url=with_query(f"{origin}/{path.removeprefix('/')}", scope))
        key, _, path = scope["path"].lstrip("/").partition("/")
        if not hmac.compare_digest(key.encode(errors="replace"), self._key):
            return Route()  # it needs the key in a header
        if path == ROUTE:
            return Route(is_redirect=True)
        if self._shell is not None and path.startswith(f"{OWN_BASE}/"):
            try:
                return Route(url=self._shell.url_of(path, scope))
            except InvalidInput as error:
                return Route(error=error)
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
