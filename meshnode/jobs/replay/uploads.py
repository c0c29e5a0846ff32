"""Identifies the files that an attempt has uploaded by their content, because a vendor gives each upload a new id."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from urllib.parse import urlsplit

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.jobs.replay.own_values import FILE_KIND, OwnValue
from meshnode.jobs.replay.request_keys import Mask

_ID = re.compile(rb"[\w-]{6,}")  # a shorter one occurs in data by chance
_WORD = re.compile(rb"\\(?:u\w{4}|.)|" + _ID.pattern)  # an escape before an id is not part of it
_BOUNDARY = re.compile(r'boundary="?([^";]+)')
_OFFSET_HEADER = "x-goog-upload-offset"


class _Stored(msgspec.Struct, rename="camel"):
    """The response to an upload. Google has `name` in place of `id`. file: the result of an upload in parts."""

    id: str = ""
    name: str = ""
    mime_type: str = ""
    file: _Stored | None = None


@dataclass
class _Chunks:
    """The start of a file in Google's resumable protocol."""

    size: int = 0
    content: blake2b = field(default_factory=blake2b)


class Uploads:
    """One attempt's uploads. mask_others: masks its other values, such as the name of a temporary file."""

    def __init__(self, mask_others: Mask) -> None:
        self._mask_others = mask_others
        self._kinds: dict[bytes, str] = {}  # by id; each has a hash of the content
        self._resumable: dict[str, _Chunks] = {}  # by URL

    def add(self, url: str, headers: Mapping[str, str], body: bytes, response: bytes) -> None:
        """Note a successful request of an upload."""
        content = self._hash_content(url, headers, body)
        try:
            stored = msgspec.json.decode(response, type=_Stored)
        except UNDECODABLE:
            return
        stored = stored.file or stored
        file_id = (stored.id or stored.name.rpartition("/")[2]).encode()
        if content is not None and _ID.fullmatch(file_id):
            self._resumable.pop(url, None)
            self._kinds[file_id] = FILE_KIND + blake2b(content + stored.mime_type.encode(), digest_size=16).hexdigest()

    def mask(self, body: bytes) -> tuple[bytes, list[OwnValue]]:
        """Like `OwnValues.mask`, and also replace the id of each upload by its hash."""
        files: list[OwnValue] = []

        def placeholder(word: re.Match[bytes]) -> bytes:
            kind = self._kinds.get(word[0])
            if kind is None:
                return word[0]
            files.append(OwnValue(kind, word[0].decode()))
            return b"\0file\0"

        masked, others = self._mask_others(_WORD.sub(placeholder, body) if self._kinds else body)
        return masked + "".join(one.kind for one in files).encode(), [*files, *others]

    def _hash_content(self, url: str, headers: Mapping[str, str], body: bytes) -> bytes | None:
        """Return a hash of what has been uploaded, or None if part of it is unknown."""
        if _OFFSET_HEADER in headers:
            return self._add_chunk(url, headers[_OFFSET_HEADER], body)
        boundary = _BOUNDARY.search(headers.get("content-type", ""))
        if boundary is not None:
            return self._hash_form(body, boundary[1].encode("latin-1"))
        path = urlsplit(url).path
        if "/uploads" in path:  # OpenAI's upload in parts, whose last request lists their ids
            return blake2b(self.mask(path.encode() + body)[0]).digest()
        return blake2b(body).digest() if headers.get("x-goog-upload-protocol") == "raw" else None

    def _add_chunk(self, url: str, offset: str, body: bytes) -> bytes | None:
        chunks = self._resumable.pop(url, _Chunks())
        if offset != str(chunks.size):
            return None
        chunks.size += len(body)
        chunks.content.update(body)
        self._resumable[url] = chunks
        return chunks.content.digest()

    def _hash_form(self, body: bytes, boundary: bytes) -> bytes:
        """Hash a form without its random boundary. The file's name counts, because the model may see it."""
        digest = blake2b()
        for part in body.split(b"--" + boundary):
            head, _, content = part.partition(b"\r\n\r\n")
            digest.update(self._mask_others(head)[0])
            digest.update(blake2b(content).digest())
        return digest.digest()
