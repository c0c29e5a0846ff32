"""Creates a certificate authority for one run, and the certificate with which the proxy stands in for the vendors."""

from __future__ import annotations

import os
import secrets
import ssl
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from ipaddress import ip_network

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

VALID_FOR = timedelta(days=365)
_ALL_ADDRESSES = [x509.IPAddress(ip_network(one)) for one in ("0.0.0.0/0", "::/0")]
_SIGNS_CERTIFICATES = x509.KeyUsage(
    digital_signature=False, content_commitment=False, key_encipherment=False, data_encipherment=False,
    key_agreement=False, key_cert_sign=True, crl_sign=True, encipher_only=False, decipher_only=False,
)  # fmt: skip


def create_authority(hosts: Collection[str]) -> tuple[bytes, ssl.SSLContext]:
    """Return a new authority's certificate as PEM, and a server context for `hosts`.

    The authority is valid only for those names (RFC 5280, 4.2.1.10), and its key is dropped on return.
    """
    authority_key, server_key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    issuer, names = f"meshnode exec {secrets.token_hex(4)}", [x509.DNSName(host) for host in hosts]

    def draft(subject: str, key: ec.EllipticCurvePrivateKey) -> x509.CertificateBuilder:
        return (
            x509.CertificateBuilder()
            .issuer_name(x509.Name.from_rfc4514_string(f"CN={issuer}"))
            .subject_name(x509.Name.from_rfc4514_string(f"CN={subject}"))
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(datetime.now(UTC) - timedelta(days=1))
            .not_valid_after(datetime.now(UTC) + VALID_FOR)
            # Strict clients, such as Python 3.13, require both identifiers.
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key()), False)
        )

    authority = (
        draft(issuer, authority_key)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(x509.NameConstraints(names, _ALL_ADDRESSES), critical=True)
        .add_extension(_SIGNS_CERTIFICATES, critical=True)
        .sign(authority_key, SHA256())
    )
    server = (
        draft("meshnode proxy", server_key)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH]), critical=False)
        .sign(authority_key, SHA256())
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_alpn_protocols(["http/1.1"])
    secret = server_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    with _piped(server.public_bytes(Encoding.PEM)) as certificate_path, _piped(secret) as key_path:
        context.load_cert_chain(certificate_path, key_path)
    return authority.public_bytes(Encoding.PEM), context


@contextmanager
def _piped(data: bytes) -> Iterator[str]:
    """Yield a path from which a little data can be read once. `ssl` loads keys only from paths."""
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "wb") as pipe:
            pipe.write(data)
        yield f"/dev/fd/{reading}"
