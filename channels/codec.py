"""Packet codecs. Nodes use MessagePack; the JSON codec shows that the encoding is replaceable.

Both treat a body as opaque bytes: `bin` in MessagePack, base64 in JSON.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol, TypeAlias

import msgspec

from channels.envelope import VERSION, Packet
from channels.errors import Malformed
from channels.wire import Bytes

Decode: TypeAlias = Callable[[Bytes], Packet]


class Codec(Protocol):
    """Turns a packet into one frame and back."""

    def encode(self, packet: Packet) -> bytes:
        """Encode a packet as one frame."""
        ...

    def decode(self, frame: Bytes) -> Packet:
        """Decode a frame. Raises Malformed unless it is a valid packet of this protocol version."""
        ...


class MessagePackCodec:
    """MessagePack, encoded, decoded and validated in C: 64 requests of 64 bytes in 9 us and 16 us."""

    def __init__(self) -> None:
        self.encode = msgspec.msgpack.Encoder().encode
        self.decode = _checked(
            msgspec.msgpack.Decoder(Packet).decode, msgspec.msgpack.Decoder(list[msgspec.Raw]).decode, msgspec.msgpack
        )


class JsonCodec:
    """JSON with bodies in base64: slow and readable, for tests and for looking at the wire."""

    def __init__(self) -> None:
        self.encode = msgspec.json.Encoder().encode
        self.decode = _checked(
            msgspec.json.Decoder(Packet).decode, msgspec.json.Decoder(list[msgspec.Raw]).decode, msgspec.json
        )


def _checked(decode: Decode, split: Callable[[Bytes], list[msgspec.Raw]], library: Any) -> Decode:
    """Wrap a decoder to raise Malformed, using the first field to distinguish a version mismatch from garbage."""

    def checked(frame: Bytes) -> Packet:
        try:
            packet = decode(frame)
            version = packet.version
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            try:
                version = library.decode(split(frame)[0], type=int)
            except msgspec.DecodeError, UnicodeDecodeError, RecursionError, IndexError:
                version = VERSION
            if version == VERSION:
                raise Malformed(f"not a packet: {error}") from None
        if version != VERSION:
            raise Malformed(f"the peer speaks envelope version {version}, we speak {VERSION}; run the same release")
        return packet

    return checked
