"""Directs the programs of `meshnode exec` that have no hooks to the gateway, and finds their own servers again.

A variable that is added can hide one that the program would load itself. So a vendor's own URL is assumed only if the
exported key has that vendor's format, or if there is no key and the mesh has the vendor's models.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from contextlib import suppress
from urllib.parse import quote, urlsplit

from starlette.types import Scope

from meshnode.core.config.vendors import VENDORS, WILDCARDS, vendor_of
from meshnode.jobs.attempt import UserShell
from meshnode.jobs.startup._meshnode_redirect import is_direct
from meshnode.jobs.startup._meshnode_shell import REPLACED_VARIABLE

OWN_BASE = "via"  # /KEY/via/VARIABLE/… stands for the user's value of that variable
#: The default URL of each vendor's own SDKs, and the start of its keys.
_DEFAULTS = {
    "openai": ("https://api.openai.com/v1", r"sk-(proj-|svcacct-|\w+T3BlbkFJ)"),
    "anthropic": ("https://api.anthropic.com", "sk-ant-"),
    "gemini": ("https://generativelanguage.googleapis.com", "AIza"),
}


class ShellVariables:
    """root, key: the gateway's. offered: the mesh's model names. environment: the variables for the command."""

    def __init__(
        self, root: str, key: str, shell: UserShell, direct: Collection[str], offered: Collection[str]
    ) -> None:
        own, placeholders = shell.variables, dict[str, str]()
        in_mesh = {WILDCARDS.get(name) or vendor_of(name) or VENDORS["openai"] for name in offered}
        self._notify, self._noted = shell.notify, set[str]()
        self._bases: dict[str, str] = {}
        self._assumed: dict[str, str] = {}  # for each variable with a vendor's default URL, the key that may go there
        for vendor in VENDORS.values():
            exported = next(filter(None, map(own.get, vendor.key_variables)), "")
            bases = {name: own[name].strip() for name in vendor.base_variables if own.get(name)}
            self._bases |= bases
            if bases or not shell.dotenv_names.isdisjoint(vendor.base_variables):
                continue
            if not exported and vendor in in_mesh and shell.dotenv_names.isdisjoint(vendor.key_variables):
                exported = placeholders[vendor.key_variables[0]] = key
            default, key_format = _DEFAULTS.get(vendor.name, ("", ""))
            if default and (exported == key or re.match(key_format, exported)):
                self._bases[vendor.base_variables[0]], self._assumed[vendor.base_variables[0]] = default, exported
        self._bases = {name: base for name, base in self._bases.items() if _is_routable(base, direct)}
        ours = placeholders | {name: f"{root}/{OWN_BASE}/{name}" for name in self._bases}
        replaced = {
            name: [value, own.get(name), key in (value, self._assumed.get(name))] for name, value in ours.items()
        }
        self.environment = ours | {REPLACED_VARIABLE: json.dumps(replaced)}

    def url_of(self, path: str, scope: Scope) -> str:
        """Return the URL that a request below `OWN_BASE` was meant for, or "" if that is unknown."""
        name, _, rest = path.removeprefix(f"{OWN_BASE}/").partition("/")
        query = scope["query_string"].decode("latin-1")
        if name not in self._bases:
            return ""
        if name in self._assumed:
            advice = f"if the program has another server, export {name}"
            if not any(self._assumed[name] in one for one in (query, *(str(value) for _, value in scope["headers"]))):
                self._note(f"a request has another key than the exported one, so it was not sent; {advice}")
                return ""
            self._note(f"{name} is not exported, so its requests go to that vendor or the mesh; {advice}")
        return f"{self._bases[name].rstrip('/')}/{quote(rest, safe='/:@')}{'?' if query else ''}{query}"

    def _note(self, line: str) -> None:
        if line not in self._noted:
            self._noted.add(line)
            self._notify(line)


def _is_routable(base: str, direct: Collection[str]) -> bool:
    with suppress(ValueError):
        parts = urlsplit(base)
        is_plain = parts.scheme in ("http", "https") and parts.hostname and not (parts.query or parts.username)
        return bool(is_plain) and not is_direct(base, direct)
    return False
