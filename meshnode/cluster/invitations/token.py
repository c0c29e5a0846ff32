"""The invitation token: "mesh1_", then in lower-case base32, so that a double click selects all of it:

issuer's node id (16 bytes) | secret (16 bytes) | issuer's "host:port" (UTF-8) | CRC-32 of the preceding (4 bytes)
"""

from __future__ import annotations

import base64
import zlib
from dataclasses import dataclass, field

from meshnode.core.addresses import split_address
from meshnode.errors import ConfigError

PREFIX = "mesh1_"
SECRET_BYTES = 16
_ID_BYTES = 16
_CHECKSUM_BYTES = 4


@dataclass(frozen=True)
class Token:
    """A decoded token. `issuer` is a node id, and thus the fingerprint of that node's identity key."""

    issuer: str
    secret: bytes = field(repr=False)
    address: str

    def encode(self) -> str:
        """Return the string that `parse_token` reads."""
        content = bytes.fromhex(self.issuer) + self.secret + self.address.encode()
        checksum = zlib.crc32(content).to_bytes(_CHECKSUM_BYTES, "big")
        return PREFIX + base64.b32encode(content + checksum).decode().rstrip("=").lower()


def parse_token(text: str) -> Token:
    """Decode a token, ignoring case and the white space of a wrapped line. Raises ConfigError, without the token."""
    compact = "".join(text.split()).lower()
    if not compact.startswith(PREFIX):
        raise ConfigError(f"this is not an invitation token, which starts with {PREFIX}; `meshnode invite` prints one")
    digits = compact.removeprefix(PREFIX)
    try:
        content = base64.b32decode(digits + "=" * (-len(digits) % 8), casefold=True)[:-_CHECKSUM_BYTES]
        secret_end = _ID_BYTES + SECRET_BYTES
        token = Token(content[:_ID_BYTES].hex(), content[_ID_BYTES:secret_end], content[secret_end:].decode())
        split_address(token.address)
        if token.encode() == compact:
            return token
    except ValueError, ConfigError:
        pass
    raise ConfigError("the token is mistyped or incomplete; copy the whole line that `meshnode invite` printed")
