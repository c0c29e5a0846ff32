"""Loads the HTTP server's TLS certificate."""

from __future__ import annotations

import base64
import hashlib
import re
import ssl
from pathlib import Path
from typing import NamedTuple

from meshnode.errors import ConfigError

_PEM_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----(.+?)-----END CERTIFICATE-----", re.DOTALL)
_MISMATCHES = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")


class ServerTls(NamedTuple):
    """A server's TLS context, and the SHA-256 fingerprint of its certificate, which the local CLI pins."""

    context: ssl.SSLContext
    fingerprint: str


def load_tls(cert_file: Path | None, key_file: Path | None) -> ServerTls | None:
    """Load a PEM certificate chain and its key, or return None if neither is set. Raises ConfigError."""
    if cert_file is None and key_file is None:
        return None
    if cert_file is None or key_file is None:
        raise ConfigError("TLS needs both a certificate and its key: --tls-cert FILE --tls-key FILE")
    leaf = _PEM_CERTIFICATE.search(_read(cert_file, "TLS certificate"))
    if leaf is None:
        raise ConfigError(f"TLS certificate {cert_file} holds no certificate; give --tls-cert a PEM file")
    if b"PRIVATE KEY-----" not in _read(key_file, "TLS key"):
        raise ConfigError(f"TLS key {key_file} holds no private key; give --tls-key a PEM file")

    def no_password() -> str:  # by default, OpenSSL would prompt on the terminal
        raise ConfigError(f"TLS key {key_file} is encrypted; remove its passphrase with `openssl pkey`")

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.load_cert_chain(cert_file, key_file, no_password)
    except OSError as error:
        reason = getattr(error, "reason", None) or "invalid PEM data"
        if reason in _MISMATCHES:
            raise ConfigError(f"TLS key {key_file} does not match certificate {cert_file}; use its own key") from None
        raise ConfigError(f"cannot use TLS certificate {cert_file} with key {key_file}: {reason}") from None
    return ServerTls(context, hashlib.sha256(base64.b64decode(leaf[1])).hexdigest())


def _read(path: Path, label: str) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(f"cannot read {label} {path}: {error.strerror}") from None
