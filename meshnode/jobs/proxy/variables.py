"""The variables with which a command uses the proxy and trusts its authority, in addition to the user's own."""

from __future__ import annotations

import json
import os
import re
import ssl
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

from meshnode.jobs.startup._meshnode_shell import AUTHORITY_VARIABLE, BUNDLES_VARIABLE

_LOOPBACK = ("localhost", "127.0.0.1")
#: For a Python whose OpenSSL was built for another system.
_SYSTEM_BUNDLES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem")
_CERTIFICATE = re.compile(rb"-----BEGIN (?:TRUSTED )?CERTIFICATE-----[^-]+-----END [A-Z ]+-----")


def proxy_variables(url: str, hosts: Collection[str], own: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that direct HTTPS to `url`. The proxy applies the exceptions that would bypass it."""
    exceptions = (own.get("no_proxy") or own.get("NO_PROXY", "")).replace(",", " ").split()
    kept = [one for one in exceptions if not any(_covers(one, host) for host in hosts)]
    return {
        **dict.fromkeys(("HTTPS_PROXY", "https_proxy"), url),
        **dict.fromkeys(("NO_PROXY", "no_proxy"), ",".join(dict.fromkeys([*kept, *_LOOPBACK]))),
        "NODE_USE_ENV_PROXY": "1",
    }


def certificate_variables(authority: bytes, folder: Path, own: Mapping[str, str]) -> dict[str, str]:
    """Write a bundle for each variable, with what its clients trusted before and the authority. Raises OSError."""
    system = next(filter(os.path.isfile, (ssl.get_default_verify_paths().openssl_cafile, *_SYSTEM_BUNDLES)), "")
    usual = _certificates_in(own.get("SSL_CERT_FILE") or system)
    usual += b"".join(map(_certificates_in, own.get("SSL_CERT_DIR", "").split(os.pathsep)))
    of_curl = _certificates_in(own.get("CURL_CA_BUNDLE", "")) or usual
    trusted = {
        "SSL_CERT_FILE": usual,
        "CURL_CA_BUNDLE": of_curl,
        "REQUESTS_CA_BUNDLE": _certificates_in(own.get("REQUESTS_CA_BUNDLE", "")) or of_curl,
        AUTHORITY_VARIABLE: b"",
        # These two add to the built-in certificates.
        **{name: _certificates_in(own.get(name, "")) for name in ("NODE_EXTRA_CA_CERTS", "DENO_CERT")},
    }
    for name, certificates in trusted.items():
        (folder / f"{name}.pem").write_bytes(certificates + authority)
    return {name: str(folder / f"{name}.pem") for name in trusted}


def hook_variables(bundles: Mapping[str, str], own: Mapping[str, str]) -> dict[str, str]:
    """Return the variable from which Python's hooks restore the user's own bundles; see `_meshnode_trust`."""
    names = ("SSL_CERT_FILE", "CURL_CA_BUNDLE", "REQUESTS_CA_BUNDLE")
    return {BUNDLES_VARIABLE: json.dumps({name: [bundles[name], own.get(name)] for name in names})}


def _covers(exception: str, host: str) -> bool:
    """Return whether any client might apply an entry of NO_PROXY to a host. They differ in dots, stars and ports."""
    return host.endswith(exception.lower().removesuffix(":443").strip("*."))


def _certificates_in(path: str) -> bytes:
    """Return the certificates in a file, or in a folder of hashed names, without any keys among them."""
    found: list[bytes] = []
    files = Path(path).glob("*.[0-9]") if os.path.isdir(path) else [Path(path)]
    for file in files:
        with suppress(OSError):
            found += _CERTIFICATE.findall(file.read_bytes())
    return b"".join(one + b"\n" for one in found)
