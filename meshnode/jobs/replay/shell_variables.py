"""Directs the programs of `meshnode exec` that have no hooks to the gateway, and finds their own servers again.

A variable that is added can hide one that the program would load itself. So a vendor's own URL is assumed only if the
exported key has that vendor's format, and only Python's hooks get placeholders for the mesh's models. With
`--proxy`, a vendor's own URL is neither assumed nor replaced, so a program's cache still finds its entries.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from contextlib import suppress
from urllib.parse import quote, urlsplit

from starlette.types import Scope

from meshnode.core.config.vendors import VENDORS, WILDCARDS, vendor_of
from meshnode.errors import InvalidInput
from meshnode.jobs.attempt import UserShell
from meshnode.jobs.replay.redirects import credentials_in
from meshnode.jobs.startup._meshnode_redirect import is_direct
from meshnode.jobs.startup._meshnode_shell import PLACEHOLDERS_VARIABLE, REPLACED_VARIABLE

OWN_BASE = "via"  # /KEY/via/VARIABLE/… stands for the user's value of that variable
#: The default URL of each vendor's own SDKs, and the start of its keys.
_DEFAULTS = {
    "openai": ("https://api.openai.com/v1", r"sk-(proj-|svcacct-|\w+T3BlbkFJ)"),
    "anthropic": ("https://api.anthropic.com", "sk-ant-"),
    "gemini": ("https://generativelanguage.googleapis.com", "AIza"),
}
_FROM_ROOT = re.compile(r"(upload/|download/)?v\d\w*/|api/")


class ShellVariables:
    """root, key: the gateway's. offered: the mesh's model names. environment: the variables for the command."""

    def __init__(
        self, root: str, key: str, shell: UserShell, direct: Collection[str], offered: Collection[str]
    ) -> None:
        own, placeholders = shell.variables, dict[str, str]()
        in_mesh = {WILDCARDS.get(name) or vendor_of(name) or VENDORS["openai"] for name in offered}
        self._notify, self._noted = shell.notify, set[str]()
        self._bases: dict[str, str] = {}
        self._key_formats: dict[str, str] = {}  # by variable: the keys that may go to its assumed URL
        for vendor in VENDORS.values():
            exported = next(filter(None, map(own.get, vendor.key_variables)), "")
            bases = {name: own[name].strip() for name in vendor.base_variables if own.get(name)}
            self._bases |= bases
            if bases or not shell.dotenv_names.isdisjoint(vendor.base_variables):
                continue
            name, (default, key_format) = vendor.base_variables[0], _DEFAULTS.get(vendor.name, ("", ""))
            if not exported and vendor in in_mesh and shell.dotenv_names.isdisjoint(vendor.key_variables):
                placeholders |= {vendor.key_variables[0]: key} | ({name: default} if default else {})
            elif default and re.match(key_format, exported) and shell.proxy is None:
                self._bases[name], self._key_formats[name] = default, key_format
        proxied = tuple(f"https://{host}/" for host in shell.proxy.hosts) if shell.proxy else ()
        routable = (pair for pair in self._bases.items() if _is_routable(pair[1], direct))
        self._bases = {name: base for name, base in routable if not f"{base}/".startswith(proxied)}
        ours = {name: f"{root}/{OWN_BASE}/{name}" for name in self._bases}
        self.environment = ours | {
            REPLACED_VARIABLE: json.dumps({name: [value, own.get(name)] for name, value in ours.items()}),
            PLACEHOLDERS_VARIABLE: json.dumps(placeholders),
        }

    def url_of(self, path: str, scope: Scope) -> str:
        """Return the URL that a request below `OWN_BASE` was meant for. Raises InvalidInput if that is unknown."""
        name, _, rest = path.removeprefix(f"{OWN_BASE}/").partition("/")
        if (base := self._bases.get(name)) is None:
            raise InvalidInput("this URL stands for no variable; use the value that the command was given")
        base = _with_one_version(name, base, rest) if name in self._key_formats else base
        url = with_query(f"{base.rstrip('/')}/{quote(rest, safe='/:@')}", scope)
        if name in self._key_formats:
            headers = {one.decode("latin-1"): value.decode("latin-1") for one, value in scope["headers"]}
            if not any(re.match(self._key_formats[name], key) for key in credentials_in(url, headers)):
                raise InvalidInput(
                    f"a request was not sent, because its key does not look like one for {base}; "
                    f"export {name} with that URL, or with the URL of the program's own server"
                )
            if name not in self._noted:
                self._noted.add(name)
                self._notify(f"assuming {name}={base}; if the program has another server, export its URL")
        return url


def with_query(url: str, scope: Scope) -> str:
    """Return a URL with a request's query."""
    return f"{url}?{query}" if (query := scope["query_string"].decode("latin-1")) else url


def _with_one_version(variable: str, base: str, path: str) -> str:
    """Return an assumed base URL for a path. Some SDKs add the API's version, and others expect it in the base."""
    version = next(one.version for one in VENDORS.values() if variable in one.base_variables) or "v1"
    return base.removesuffix(f"/{version}") + ("" if _FROM_ROOT.match(path) else f"/{version}")


def _is_routable(base: str, direct: Collection[str]) -> bool:
    with suppress(ValueError):
        parts = urlsplit(base)
        is_plain = parts.scheme in ("http", "https") and parts.hostname and not (parts.query or parts.username)
        return bool(is_plain) and not is_direct(base, direct)
    return False
