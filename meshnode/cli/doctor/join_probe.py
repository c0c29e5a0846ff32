"""Probes a node with a join request without completing the join, so the node keeps no state."""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from meshnode.cluster.membership.messages import (
    Alive,
    JoinRejection,
    JoinRequest,
    JoinResponse,
    decode_datagram,
    decode_update,
)
from meshnode.cluster.membership.messages import encode as encode_message
from meshnode.cluster.membership.release_info import TAG, parse_release_info
from meshnode.cluster.membership.udp_transport import Dropped, Envelope, PlainEnvelope
from meshnode.cluster.relay.protocol import PREFIX
from meshnode.core.decode_errors import UNDECODABLE

_TIMEOUTS_S = (0.3, 0.7)  # two attempts, because a datagram may be lost
_CONNECT_S = 2.0


@dataclass(frozen=True)
class ProbeResponse:
    """A node's response to the probe. `ahead_s` is its clock offset from ours, or None if not reported.

    direct_links: whether it accepts direct links, on the TCP port with the same number as its gossip port.
    """

    name: str
    node_id: str
    mesh_id: str
    address: str
    channels: dict[str, str]
    transport: Literal["udp", "tcp"]
    sealed: bool
    ahead_s: float | None
    direct_links: bool


def probe_node(host: str, port: int, key_file: Path | None) -> ProbeResponse | str:
    """Probe a node over UDP, then TCP. Returns its response, or an error message.

    Tries both with and without the mesh key. Raises ConfigError for an unusable key file.
    """
    envelopes = _envelopes(key_file)
    with contextlib.closing(socket.socket(_family(host), socket.SOCK_DGRAM)) as probe:
        over_udp = _send_probe(probe, (host, port), envelopes, "udp")
    if isinstance(over_udp, ProbeResponse):
        return over_udp
    with contextlib.closing(socket.socket(_family(host), socket.SOCK_STREAM)) as probe:
        over_tcp = _send_probe(probe, (host, port), envelopes, "tcp")
    return over_tcp if isinstance(over_tcp, ProbeResponse) else over_udp


def probe_relay(host: str, port: int, key_file: Path | None) -> ProbeResponse | None:
    """Probe a node as an outbound-only joiner would. Raises ConfigError for an unusable key file."""
    with contextlib.closing(socket.socket(_family(host), socket.SOCK_STREAM)) as probe:
        response = _send_probe(probe, (host, port), _envelopes(key_file)[:1], "tcp", PREFIX)
    return response if isinstance(response, ProbeResponse) else None


def _envelopes(key_file: Path | None) -> list[Envelope]:
    if key_file is None:
        return [PlainEnvelope()]
    from meshnode.cluster.security.datagram_encryption import SealedEnvelope
    from meshnode.cluster.security.keyfile import load_keys
    from meshnode.cluster.security.keyring import KeyRing

    return [SealedEnvelope(KeyRing(load_keys(key_file)), ""), PlainEnvelope()]


def _send_probe(
    probe: socket.socket,
    address: tuple[str, int],
    envelopes: Sequence[Envelope],
    transport: Literal["udp", "tcp"],
    prefix: bytes = b"",
) -> ProbeResponse | str:
    try:
        probe.settimeout(_CONNECT_S)
        probe.connect(address)
        timeouts_s = (_CONNECT_S,) if prefix else _TIMEOUTS_S  # a relay takes one request per connection
        for timeout_s in timeouts_s:
            sent = time.time()
            for envelope in envelopes:
                datagram = _padded_request(envelope)
                probe.sendall(datagram if transport == "udp" else prefix + len(datagram).to_bytes(2, "big") + datagram)
            with contextlib.suppress(TimeoutError):
                return _receive(probe, envelopes, transport, sent, time.monotonic() + timeout_s)
    except OSError as error:
        return (error.strerror or str(error)).lower()
    return "no answer"


def _padded_request(envelope: Envelope) -> bytes:
    """Return a request that fills a packet. A node ignores a short one, and over TCP also a longer one."""
    request = JoinRequest(os.urandom(16), os.urandom(16).hex(), "doctor", "")
    sealed_bytes = len(envelope.seal(encode_message(request), None))
    return envelope.seal(encode_message(request.padded(sealed_bytes)), None)


def _receive(
    probe: socket.socket,
    envelopes: Sequence[Envelope],
    transport: Literal["udp", "tcp"],
    sent: float,
    until: float,
) -> ProbeResponse | str:
    def read(count: int) -> bytes:
        probe.settimeout(max(0.001, until - time.monotonic()))
        return probe.recv(count)

    while True:
        datagram = read(65536) if transport == "udp" else _framed(read)
        if not datagram:
            return "hung up"
        for envelope in envelopes:
            try:
                message = decode_datagram(envelope.open(datagram, None)[0])
            except (Dropped, *UNDECODABLE):
                continue
            if isinstance(message, JoinRejection):
                return f"refused: {message.reason}"
            if isinstance(message, JoinResponse):
                return _read(
                    message, transport, (sent + time.time()) / 2, sealed=not isinstance(envelope, PlainEnvelope)
                )


def _framed(read: Callable[[int], bytes]) -> bytes:
    """Read one datagram with a two-byte length prefix from a stream."""
    wanted, got = 2, b""
    while len(got) < wanted:
        part = read(wanted - len(got))
        if not part:
            return b""
        got += part
        if len(got) == 2 and wanted == 2:
            wanted += int.from_bytes(got, "big")
    return got[2:]


def _read(
    response: JoinResponse, transport: Literal["udp", "tcp"], probed_at: float, *, sealed: bool
) -> ProbeResponse | str:
    update = decode_update(response.alive)
    if not isinstance(update, Alive):
        return "the response is not from meshnode"
    record = update.record
    return ProbeResponse(
        name=record.name,
        node_id=record.node_id,
        mesh_id=response.mesh_id,
        address=record.address,
        channels={str(channel): endpoint.removeprefix("tcp://") for channel, endpoint in record.channels.items()},
        transport=transport,
        sealed=sealed,
        ahead_s=response.clock_ms / 1000 - probed_at if response.clock_ms else None,
        direct_links=parse_release_info(record.tags.get(TAG, "")).direct_links,
    )


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET
