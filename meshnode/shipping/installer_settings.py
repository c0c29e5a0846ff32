"""The environment variables for uv and build scripts: the host's index, proxy and certificate settings, and no others.

uv does not read pip's configuration, so that is translated. A setting made for uv takes precedence.
"""

from __future__ import annotations

import configparser
import contextlib
import os
import re
import sys
from collections.abc import Mapping
from pathlib import Path

from meshnode.core.text.redaction import url_secrets

_INHERITED = re.compile(
    r"""(?x) PATH | HOME | USER | LANG | LC_\w+ | TMPDIR | XDG_(CONFIG|DATA|CACHE)_(HOME|DIRS) | NETRC
    | (?i:(https?|all|no)_proxy) | SSL_(CERT_FILE|CERT_DIR|CLIENT_CERT) | (REQUESTS|CURL)_CA_BUNDLE | GIT_SSL_CAINFO
    | CC | CXX | (C|CXX|CPP|LD)FLAGS | LD_LIBRARY_PATH | PKG_CONFIG_PATH | CUDA_HOME
    | UV_( (DEFAULT_|EXTRA_)?INDEX\w* | FIND_LINKS | INSECURE_HOST | NATIVE_TLS | SYSTEM_CERTS | OFFLINE | HTTP_\w+
         | KEYRING_PROVIDER | CONFIG_FILE | NO_CONFIG | (BUILD_)?CONSTRAINT | EXCLUDE_NEWER | TORCH_BACKEND
         | PYTHON_(DOWNLOADS|INSTALL_DIR|INSTALL_MIRROR) | CONCURRENT_\w+ )"""
)
#: Variables rather than flags, because an index URL may contain a password.
_UV_VARIABLES = {
    "index-url": ["UV_INDEX_URL"],
    "extra-index-url": ["UV_EXTRA_INDEX_URL"],
    "constraint": ["UV_CONSTRAINT"],
    "trusted-host": ["UV_INSECURE_HOST"],
    "cert": ["SSL_CERT_FILE"],
    "client-cert": ["SSL_CLIENT_CERT"],
    "proxy": ["HTTP_PROXY", "HTTPS_PROXY"],
}


def installer_settings(environ: Mapping[str, str], *, has_own_index: bool = False) -> tuple[dict[str, str], list[str]]:
    """Return uv's variables, and flags for `uv pip install`. has_own_index: the project replaces the default index."""
    pip = _pip_settings(environ)
    if has_own_index or "UV_DEFAULT_INDEX" in environ:
        pip.pop("index-url", None)
    variables = {
        variable: " ".join(pip[name].split()) for name in pip.keys() & _UV_VARIABLES for variable in _UV_VARIABLES[name]
    }
    # pip ignores a missing directory, and uv fails.
    if links := [link for link in pip.get("find-links", "").split() if "://" in link or os.path.exists(link)]:
        variables["UV_FIND_LINKS"] = ",".join(link if "://" in link else os.path.abspath(link) for link in links)
    if "extra-index-url" in pip:
        variables["UV_INDEX_STRATEGY"] = "unsafe-best-match"  # pip's rule: the best version across all indexes
    variables |= {name: value for name, value in environ.items() if _INHERITED.fullmatch(name)}
    return variables, ["--no-index"] if pip.get("no-index", "").lower() in ("1", "true", "yes", "on") else []


def pip_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the host's index settings for a job's own pip, which cannot see its home. Omits those with a password."""
    return {
        f"PIP_{name.upper().replace('-', '_')}": " ".join(value.split())
        for name, value in _pip_settings(environ).items()
        if name in (*_UV_VARIABLES, "find-links", "no-index") and not url_secrets(value)
    }


def _pip_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """Read pip's configuration files and variables, in pip's order. The node's environment may not have pip."""
    home = Path(environ.get("HOME", "/"))
    folders = [Path(folder, "pip") for folder in environ.get("XDG_CONFIG_DIRS", "/etc/xdg").split(os.pathsep)]
    folders += [Path("/etc"), Path("/Library/Application Support/pip")]
    chosen = environ.get("PIP_CONFIG_FILE", "")
    if not os.path.exists(chosen):
        folders += [home / ".pip", Path(environ.get("XDG_CONFIG_HOME", home / ".config"), "pip")]
        folders.append(home / "Library/Application Support/pip")
    files = [] if chosen == os.devnull else [*(folder / "pip.conf" for folder in (*folders, Path(sys.prefix))), chosen]
    parser = configparser.RawConfigParser(strict=False)
    for file in files:
        with contextlib.suppress(configparser.Error, UnicodeError):
            parser.read(str(file))
    entries = [entry for name in ("global", "install") if parser.has_section(name) for entry in parser.items(name)]
    entries += [(name.removeprefix("PIP_"), value) for name, value in environ.items() if name.startswith("PIP_")]
    return {name.lower().replace("_", "-"): value for name, value in entries if value.strip()}
