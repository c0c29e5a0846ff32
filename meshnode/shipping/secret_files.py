"""Detects files that hold secrets, regardless of their names, so that they are never shipped."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

from meshnode.core.config.secrets import ConfiguredSecrets
from meshnode.core.text.redaction import (
    HIDDEN,
    MAX_SECRET_BYTES,
    VENDOR_KEY_PATTERNS,
    Redaction,
    encodings_of,
    looks_generated,
    secrets_of,
    url_secrets,
)
from meshnode.core.text.text_files import read_leniently

#: Mesh keys, CA keys, and PEM private keys (also inside JSON, as in a service account's file).
_KEY_FORMATS = (
    re.compile(rb"meshnode-(?:mesh-key|ca) \d+[ \r]*\n"),
    re.compile(rb"-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----(?:\s|\\[rn])+(?:[A-Za-z\d+/]{32}|Proc-Type)"),
)
_VENDOR_KEYS = tuple(re.compile(pattern.encode()) for pattern in VENDOR_KEY_PATTERNS)
_MIN_KEY_LENGTH = 20
#: The end of a word, unless it is an escape such as "\\n" or "%3D".
_IN_WORD = re.compile(rb"(?<!\\)(?<!%[\dA-F])[\w-]\Z")
_PLACEHOLDER = re.compile(r"(?i)your[_-]|example|placeholder|x{8}")
TEMPLATES = (".example", ".sample", ".template", ".dist")
_ASSIGNMENT = re.compile(r"""(?m)^[ \t#]*(?:export +)?([\w.-]+) *= *(?:"(.*?)"|'(.*?)'|(\S+))""")


class SecretDetector:
    """Recognizes the configured secret files, links to them, copies of their content, and key formats."""

    def __init__(self, secrets: ConfiguredSecrets) -> None:
        self._values = {os.fsencode(value) for value in secrets.values if value}
        # A placeholder such as "not-needed" also occurs in source code, which must still be sent.
        forms = {form for value in secrets.values if looks_generated(value) for form in encodings_of(value)}
        self._distinctive = [os.fsencode(form) for form in forms]
        self._files: list[os.stat_result] = []
        for path in secrets.files:
            with contextlib.suppress(OSError, ValueError):
                self._files.append(path.stat())

    def is_secret_file(self, status: os.stat_result) -> bool:
        """Whether this is the status of a configured secret file."""
        return any(os.path.samestat(status, other) for other in self._files)

    def holds_secret(self, chunk: bytes, previous: bytes = b"") -> bool:
        """Whether a chunk of a file holds a secret, or ends one that starts in the previous chunk."""
        content = previous[-MAX_SECRET_BYTES:] + chunk
        if b"\0" in content[:4]:  # UTF-16, as PowerShell writes it
            content += b"\n" + content.replace(b"\0", b"")
        return (
            content.strip() in self._values
            or any(value in content for value in self._distinctive)
            or any(pattern.search(content) for pattern in _KEY_FORMATS)
            or any(_is_key(match) for pattern in _VENDOR_KEYS for match in pattern.finditer(content))
            or _is_single_credential(content)
        )


def secrets_in_file(path: Path) -> list[str]:
    """Return the secret values of a key file, or of a file of NAME=VALUE lines such as `.env`."""
    text = "" if path.suffix in TEMPLATES else read_leniently(path, limit=4 * MAX_SECRET_BYTES).strip()
    values = [secret for name, *quoted in _ASSIGNMENT.findall(text) for secret in secrets_of({name: "".join(quoted)})]
    if re.fullmatch(r"[^\s=]+=*", text):
        values.append(text)
    return [value for value in values if looks_generated(value) and not _PLACEHOLDER.search(value)]


def _is_key(match: re.Match[bytes]) -> bool:
    """Whether a match of a vendor's format is a key, rather than a placeholder, a phrase or a piece of Base64."""
    key, before = match[0].decode(), match.string[max(0, match.start() - 3) : match.start()]
    return (
        len(key) >= _MIN_KEY_LENGTH
        and looks_generated(key)
        and not _PLACEHOLDER.search(key)
        and not _IN_WORD.search(before)
        and not (key.isalnum() and before.endswith((b"+", b"/")))
    )


def _is_single_credential(content: bytes) -> bool:
    """Whether the content is nothing but an API key, or a URL with a password."""
    if len(content) > MAX_SECRET_BYTES or len(content.split(maxsplit=1)) > 1:
        return False
    text = content.decode(errors="replace").strip()
    return Redaction().text(text) == HIDDEN or bool(re.fullmatch(r"[\w+]+://\S+", text) and url_secrets(text))
