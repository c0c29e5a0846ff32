"""Tells a server that its users run themselves from a vendor's."""

from __future__ import annotations

import ipaddress
from urllib.parse import urlsplit

from meshnode.core.config.models import JobKeySettings, ModelSettings
from meshnode.core.config.vendors import VENDORS
from meshnode.models.endpoints.ollama_server import is_cloud_name
from meshnode.models.limits.price_list import find_listed

_PRIVATE_SUFFIXES = (".localhost", ".local", ".lan", ".internal", ".home.arpa", ".svc", ".ts.net")
_VENDOR_KEYS = frozenset(name for vendor in VENDORS.values() for name in vendor.key_variables)


def is_private(url: str) -> bool:
    """Return whether a server is on this machine or its own network, judging by its address or name."""
    host = urlsplit(url).hostname or ""
    try:
        return not ipaddress.ip_address(host).is_global
    except ValueError:
        return "." not in host or host.endswith(_PRIVATE_SUFFIXES)


def is_self_hosted(name: str, settings: ModelSettings) -> bool:
    """Return whether an endpoint has a model without a list price, on a server that is private or needs no key."""
    if settings.api != "openai" or settings.base is None or isinstance(settings, JobKeySettings):
        return False
    if is_cloud_name(settings.model or name):
        return False
    has_key = bool(settings.key_env or settings.key_file or settings.header_env)
    if has_key and (settings.key_env in _VENDOR_KEYS or not is_private(settings.base)):
        return False
    return find_listed(settings.model or name, settings.base) is None
