from __future__ import annotations

from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshnode.cluster.security.certificates import CERTIFICATE_FILE, CertificateAuthority
from meshnode.core.node_identity import load_identity


def new_authority() -> CertificateAuthority:
    return CertificateAuthority(Ed25519PrivateKey.generate())


def certify(data_dir: Path, ca: CertificateAuthority) -> Path:
    certificate = ca.certify(load_identity(data_dir).node_id, 4_000_000_000)
    (data_dir / CERTIFICATE_FILE).write_text(certificate.hex())
    return data_dir
