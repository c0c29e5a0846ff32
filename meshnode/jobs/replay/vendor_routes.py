"""Directs each vendor's clients to a job's gateway, and maps their requests to its ordinary routes."""

from __future__ import annotations

import hmac
import json
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import quote, urlsplit

from starlette.types import Scope

from meshnode.core.config.vendors import VENDORS, WILDCARDS, Vendor, vendor_of
from meshnode.gateway.app import PREFIX
from meshnode.jobs.attempt import UserShell
from meshnode.jobs.startup._meshnode_redirect import DIRECT_VARIABLE, GATEWAY_VARIABLE, ROUTE, is_direct
from meshnode.jobs.startup._meshnode_shell import REPLACED_VARIABLE
from meshnode.models.gateway_address import GatewayAddress
from meshnode.models.request_types import PATHS

OWN_BASE = "via"  # /KEY/via/VARIABLE/… stands for the user's value of that variable
#: The defaults of the vendors' own SDKs, in all languages.
_SDK_BASES = {
    "openai": "https://api.openai.com/v1",
    "anthropic": "https://api.anthropic.com",
    "gemini": "https://generativelanguage.googleapis.com",
}
_GEMINI_PATH = re.compile(r"(?:v1\w*/)*models/(?P<model>[^/:]+):(?P<method>\w+)")


class Route(NamedTuple):
    """The parts of a request that are in its URL.

    prefix: of its model's name in the mesh. gemini: the fields that the "gemini" format adds to the body.
    is_redirect: the request names its URL in a header; see `redirects`. url: the one at the user's own base URL.
    """

    prefix: str = ""
    gemini: Mapping[str, str | bool] | None = None
    is_redirect: bool = False
    url: str = ""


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
        self._bases: dict[str, str] = {}  # the user's own, by variable
        if job.shell is not None:
            self._direct_in_place(root, address.key, job.shell, job.direct, offered)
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

    def _direct_in_place(
        self, root: str, key: str, shell: UserShell, direct: Collection[str], offered: Collection[str]
    ) -> None:
        """Add only what hides nothing of the user's: a key where there is none, and a way through to each known URL.

        Without a base URL in the shell, the vendor's own is assumed only if its key is known too.
        """
        own = shell.variables
        for vendor in VENDORS.values():
            has_key = any(own.get(name) for name in vendor.key_variables)
            has_base = any(own.get(name) for name in vendor.base_variables)
            is_in_dotenv = not shell.dotenv_names.isdisjoint(vendor.base_variables)
            may_load_key = has_base or is_in_dotenv or not shell.dotenv_names.isdisjoint(vendor.key_variables)
            if not (has_key or may_load_key) and any(vendor_in_mesh(name) is vendor for name in offered):
                self.environment[vendor.key_variables[0]], has_key = key, True
            self._bases |= {name: own[name] for name in vendor.base_variables if own.get(name)}
            if has_key and not (has_base or is_in_dotenv) and vendor.name in _SDK_BASES:
                self._bases[vendor.base_variables[0]] = _SDK_BASES[vendor.name]
        self._bases = {name: base for name, base in self._bases.items() if _is_routable(base, direct)}
        replaced = {name: [f"{root}/{OWN_BASE}/{name}", own.get(name)] for name in self._bases}
        self.environment |= {name: ours for name, (ours, _) in replaced.items() if ours}
        self.environment[REPLACED_VARIABLE] = json.dumps(replaced)

    def rewrite(self, scope: Scope) -> Route:
        """Give a request an ordinary route and credential."""
        key, _, path = scope["path"].lstrip("/").partition("/")
        if not hmac.compare_digest(key.encode(errors="replace"), self._key):
            return Route()  # it needs the key in a header
        if path == ROUTE:
            return Route(is_redirect=True)
        if (via := path.split("/", 2))[0] == OWN_BASE and len(via) == 3 and via[1] in self._bases:
            rest, query = quote(via[2], safe="/:@"), scope["query_string"].decode("latin-1")
            return Route(url=f"{self._bases[via[1]].strip().rstrip('/')}/{rest}{'?' if query else ''}{query}")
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


def vendor_in_mesh(model: str) -> Vendor:
    """Return the vendor whose clients reach a model or a wildcard of the mesh."""
    return WILDCARDS.get(model) or vendor_of(model) or VENDORS["openai"]


def _is_routable(base: str, direct: Collection[str]) -> bool:
    with suppress(ValueError):
        parts = urlsplit(base.strip())
        is_plain = parts.scheme in ("http", "https") and parts.hostname and not (parts.query or parts.username)
        return bool(is_plain) and not is_direct(base.strip(), direct)
    return False
