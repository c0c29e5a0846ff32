"""The mesh key file, a text file that a node needs to join a mesh.

    # comments
    meshnode-mesh-key 1
    key 5f2c09aa fXk3…            id and 32 random bytes (base64url); the first encrypts, all are accepted
    ca 91ab…                      requires certificates from this authority (Ed25519, hex)
    revoked 9266…                 a revocation by that authority (`meshnode ca revoke`)

Multiple `key` lines allow rotation without downtime: install the new key everywhere, switch to it everywhere, then
remove the old one. The file has mode 0600 and its secrets never appear in logs, responses or datagrams.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import os
import secrets
import stat
from dataclasses import dataclass, field, replace
from pathlib import Path

from meshnode.core.host.atomic_files import write_atomic
from meshnode.core.text.redaction import register_secret
from meshnode.core.text.text_files import decode
from meshnode.errors import ConfigError

HEAD = "meshnode-mesh-key 1"
SECRET_BYTES = 32
ID_BYTES = 4
_KEYS_MAX = 8  # keys are cheap; the limit forces removal of old ones
_ABOUT = """\
# A mesh key: whoever has this file can join the mesh and read its traffic.
# Give every node of the mesh a copy (--mesh-key FILE or MESHNODE_KEY_FILE), readable by its owner only.
"""


@dataclass(frozen=True)
class MeshKey:
    """One key. `secret` is 32 random bytes; `key_id` (8 hex digits) names it and may be shown."""

    secret: bytes = field(repr=False)
    key_id: str


@dataclass(frozen=True)
class KeyFile:
    """A parsed mesh key file. keys: the first encrypts, all are accepted. authority: raw Ed25519 public key."""

    keys: tuple[MeshKey, ...]
    authority: bytes | None = None
    revoked: tuple[bytes, ...] = ()

    def installed(self, key: MeshKey) -> KeyFile:
        """Return a copy that also accepts `key`, without making it primary."""
        if any(key.key_id == known.key_id for known in self.keys):
            raise ConfigError(f"key {key.key_id} is already installed")
        if len(self.keys) >= _KEYS_MAX:
            raise ConfigError(f"the file has {_KEYS_MAX} keys; remove those that no node uses any more")
        return replace(self, keys=(*self.keys, key))

    def used(self, key_id: str) -> KeyFile:
        """Return a copy with this key as the primary key."""
        key = self.find(key_id)
        return replace(self, keys=(key, *(other for other in self.keys if other is not key)))

    def removed(self, key_id: str) -> KeyFile:
        """Return a copy without this key."""
        key = self.find(key_id)
        if key is self.keys[0]:
            raise ConfigError(f"key {key.key_id} is in use; use another first: meshnode keys use KEYID")
        return replace(self, keys=tuple(other for other in self.keys if other is not key))

    def find(self, key_id: str) -> MeshKey:
        """Find a key by id prefix. Raises ConfigError unless exactly one matches."""
        fitting = [key for key in self.keys if key_id and key.key_id.startswith(key_id.lower())]
        if len(fitting) != 1:
            listed = ", ".join(key.key_id for key in self.keys)
            raise ConfigError(
                f"{'several keys begin' if fitting else 'no key begins'} with {key_id!r}; available: {listed}"
            )
        return fitting[0]


def make_key() -> MeshKey:
    """Generate a random key."""
    return key_of(secrets.token_bytes(SECRET_BYTES))


def load_keys(path: Path) -> KeyFile:
    """Read a mesh key file. Raises ConfigError for one that is missing, damaged, or open to other users."""
    try:
        with path.open("rb") as file:
            found = os.fstat(file.fileno())
            text = file.read(64 * 1024)
    except OSError as error:
        raise ConfigError(f"mesh key file {path}: {(error.strerror or str(error)).lower()}; {_ADVICE}") from None
    mode = stat.S_IMODE(found.st_mode)
    # Check permissions only on our own files. For a file mounted by a container runtime, the runtime controls access.
    if found.st_uid == os.getuid() and mode & 0o077:
        raise ConfigError(f"mesh key file {path} can be read by others (mode {mode:04o}); run: chmod 600 {path}")
    return parse_keys(text, str(path))


def parse_keys(text: bytes, where: str) -> KeyFile:
    """Parse a key file. Raises ConfigError with the line number, never the line's content."""
    keys: list[MeshKey] = []
    authority: bytes | None = None
    revoked: list[bytes] = []
    headed = False
    for number, line in enumerate(decode(text, where).splitlines(), 1):
        words = line.partition("#")[0].split()
        try:
            match words:
                case []:
                    continue
                case ["meshnode-mesh-key", "1"]:
                    headed = True
                case ["key", key_id, secret] if headed:
                    register_secret(secret)
                    key = key_of(base64.b64decode(secret + "=" * (-len(secret) % 4), b"-_", validate=True))
                    if len(key.secret) != SECRET_BYTES or key.key_id != key_id:
                        raise ValueError
                    keys.append(key)
                case ["ca", public] if headed and len(public) == 64:
                    authority = bytes.fromhex(public)
                case ["revoked", statement] if headed:
                    revoked.append(bytes.fromhex(statement))
                case _:
                    raise ValueError
        except ValueError, binascii.Error:
            raise _no_key_file(where, number) from None
    if not headed:
        raise _no_key_file(where, 1)
    if not keys:
        raise ConfigError(f"{where} contains no mesh key; {_ADVICE}")
    return KeyFile(tuple(keys), authority, tuple(revoked))


def _no_key_file(where: str, line: int) -> ConfigError:
    return ConfigError(f"{where}, line {line}: invalid in a mesh key file ({HEAD}); copy the file again")


def create_key_file(path: Path) -> None:
    """Write a file with one new key, unless the path is taken. Raises the errors of `save_keys`."""
    save_keys(path, KeyFile((make_key(),)), new=True)


def save_keys(path: Path, content: KeyFile, *, new: bool = False) -> None:
    """Atomically write a key file with mode 0600. With `new`, never overwrite an existing file."""
    write_secret(path, format_keys(content), new=new)


def format_keys(content: KeyFile) -> bytes:
    """Return the text of a key file, which `parse_keys` reads."""
    lines = [HEAD]
    lines += [f"key {key.key_id} {base64.urlsafe_b64encode(key.secret).decode().rstrip('=')}" for key in content.keys]
    if content.authority is not None:
        lines.append(f"ca {content.authority.hex()}")
    lines += [f"revoked {statement.hex()}" for statement in content.revoked]
    return (_ABOUT + "\n".join(lines) + "\n").encode()


def write_secret(path: Path, content: bytes, *, new: bool) -> None:
    """Write atomically and durably with mode 0600. Raises ConfigError, also if `new` and the file exists."""
    try:
        write_atomic(path, content, overwrite=not new)
    except FileExistsError:
        raise ConfigError(
            f"{path} already exists and will not be overwritten; choose another name with --out"
        ) from None
    except OSError as error:
        raise ConfigError(f"{path}: {(error.strerror or str(error)).lower()}; choose another path with --out") from None


def key_of(secret: bytes) -> MeshKey:
    """Return the key with this secret."""
    return MeshKey(secret, hashlib.sha256(b"meshnode mesh key id\0" + secret).digest()[:ID_BYTES].hex())


_ADVICE = "make one with `meshnode keygen`, or copy the file of a node that is in the mesh"
