"""Detects files that hold secrets, regardless of their names, so that `app push` does not send them."""

from __future__ import annotations

import contextlib
import os
import re

from meshnode.core.config.secrets import ConfiguredSecrets
from meshnode.core.text.redaction import HIDDEN, MAX_SECRET_BYTES, Redaction, looks_generated, url_secrets

#: Mesh keys, CA keys, and PEM private keys (also inside JSON, as in a service account's file).
_KEY_FORMATS = (
    re.compile(rb"meshnode-(?:mesh-key|ca) \d+[ \r]*\n"),
    re.compile(rb"-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----(?:\s|\\[rn])+(?:[A-Za-z\d+/]{32}|Proc-Type)"),
)


class SecretDetector:
    """Recognizes the configured secret files, links to them, copies of their content, and key formats."""

    def __init__(self, secrets: ConfiguredSecrets) -> None:
        self._values = {os.fsencode(value) for value in secrets.values if value}
        # A placeholder such as "not-needed" also occurs in source code, which must still be sent.
        self._distinctive = [os.fsencode(value) for value in secrets.values if looks_generated(value)]
        self._files: list[os.stat_result] = []
        for path in secrets.files:
            with contextlib.suppress(OSError, ValueError):
                self._files.append(path.stat())

    def is_secret(self, status: os.stat_result, content: bytes) -> bool:
        """Whether the file with this status and content holds a secret."""
        return (
            any(os.path.samestat(status, other) for other in self._files)
            or content.strip() in self._values
            or any(value in content for value in self._distinctive)
            or any(pattern.search(content) for pattern in _KEY_FORMATS)
            or _is_single_credential(content)
        )


def _is_single_credential(content: bytes) -> bool:
    """Whether the content is nothing but an API key, or a URL with a password."""
    if len(content) > MAX_SECRET_BYTES:
        return False
    text = content.decode(errors="replace").strip()
    return Redaction().text(text) == HIDDEN or bool(re.fullmatch(r"[\w+]+://\S+", text) and url_secrets(text))
