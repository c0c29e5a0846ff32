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
_NEVER = 253_402_300_799.0  # X.509's date for no expiry: the end of the year 9999
_MISMATCHES = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")


class ServerTls(NamedTuple):
    """A server's TLS context, and the SHA-256 fingerprint of its certificate, which the local CLI pins.

    expires: the Unix time of the earliest expiry in its chain.
    """

    context: ssl.SSLContext
    fingerprint: str
    expires: float


def load_tls(cert_file: Path | None, key_file: Path | None) -> ServerTls | None:
    """Load a PEM certificate chain and its key, or return None if neither is set. Raises ConfigError."""
    if cert_file is None and key_file is None:
        return None
    if cert_file is None or key_file is None:
        raise ConfigError("TLS needs both a certificate and its key: --tls-cert FILE --tls-key FILE")
    chain = _PEM_CERTIFICATE.findall(_read(cert_file, "TLS certificate"))
    if not chain:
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
    certificates = list(map(base64.b64decode, chain))
    return ServerTls(context, hashlib.sha256(certificates[0]).hexdigest(), min(map(_expires, certificates)))


def _expires(certificate: bytes) -> float:
    from cryptography import x509  # slow to import

    try:
        return x509.load_der_x509_certificate(certificate).not_valid_after_utc.timestamp()
    except ValueError, x509.InvalidVersion:  # OpenSSL, which serves it, is more lenient
        return _NEVER


def _read(path: Path, label: str) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(f"cannot read {label} {path}: {error.strerror}") from None
