"""Makes the Python of `meshnode exec --proxy` trust the proxy in addition to whatever it would trust alone.

The proxy's variables would override a script's own CA file: requests, for one, prefers them to `Session.verify`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from _meshnode_hooks import wrap  # type: ignore[import-not-found] # top-level in a job
from _meshnode_shell import (  # type: ignore[import-not-found] # top-level in a job
    AUTHORITY_VARIABLE,
    BUNDLES_VARIABLE,
    restore,
)

_AUTHORITY = os.environ.get(AUTHORITY_VARIABLE)


def _load_with_authority(load: Callable[..., None], context: Any, *args: Any, **kwargs: Any) -> None:
    load(context, *args, **kwargs)
    with suppress(FileNotFoundError):  # a daemon has outlived the proxy
        sys.modules["_ssl"]._SSLContext.load_verify_locations(context, _AUTHORITY)  # below the hooks


def install() -> None:
    """Hide the proxy's bundles from `os.environ`, and add its authority to each TLS context."""
    if _AUTHORITY is None:
        return
    for name, bundle in restore(BUNDLES_VARIABLE).items():
        os.putenv(name, bundle)  # compiled libraries and `os.system` still need it
    wrap("ssl", "SSLContext.load_verify_locations", _load_with_authority)
    wrap("ssl", "SSLContext.set_default_verify_paths", _load_with_authority)
