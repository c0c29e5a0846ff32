"""Membership wire messages: claims about members and the datagrams that carry them.

A claim is encoded once by its author and forwarded byte for byte, so its signature stays valid and duplicates are
recognized without decoding.

    Alive(record)          from the member: its record, at an incarnation it chooses
    Suspect, Dead          from an accuser: no response at incarnation i; a higher Alive refutes it
    Left                   from the member: it has left
    Load                   from the member: total and busy slots, versioned separately
    Revoked                from the certificate authority: permanent removal

Datagrams are MessagePack arrays whose first item is the tag:

    Ping(sequence) -> Ack             direct probe
    PingRequest -> Ack or Nack        indirect probe; a nack shows that the helper is alive (Lifeguard §IV-A)
    Gossip                            claims only
    WrongTarget                       response to a ping addressed to another node
    IdentityConflict                  two processes share an identity; the newer one stops
    JoinRequest -> JoinResponse | JoinRejection     small and stateless; PushPull transfers the full state
    DialBackRequest -> DialBackReport               whether a node can be reached at an address

Probe datagrams piggyback as many claims as fit in `updates` (SWIM §4.1).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, ClassVar, TypeAlias

import msgspec

from channels.transport import ChannelName
from meshnode.cluster.membership.release_info import user_tags
from meshnode.core.node_names import MAX_NODE_NAME_CHARS
from meshnode.errors import TooLarge
from meshnode.mesh import Request, Role

PACKET_BYTES = 1232  # the UDP payload that fits IPv6's minimum MTU of 1280, which VPNs use too
DATAGRAM_BYTES = PACKET_BYTES - 34  # leaves room for a relay's header
SEAL_BYTES = 56  # reserved for the envelope: mesh tag, nonce, authentication tag
HEAD_BYTES = 152  # reserved for message fields; the rest is for claims
METADATA_BYTES = 512  # tags and programs of one member, encoded
RECORD_BYTES = 1100  # a whole record: it must fit one datagram

NodeId: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
Name: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_NODE_NAME_CHARS)]
Address: TypeAlias = Annotated[str, msgspec.Meta(min_length=3, max_length=300)]
Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]


class Record(msgspec.Struct, array_like=True, frozen=True):
    """The addresses and capabilities that a member announces.

    `started` is the process start time in Unix microseconds and distinguishes runs of one identity. `incarnation`
    begins at `started`, so a restart supersedes claims about earlier runs. Only the member raises it.
    """

    node_id: NodeId
    name: Name
    incarnation: Count
    address: Address  # gossip, "host:port"
    started: Count
    role: Role = "node"
    channels: dict[ChannelName, str] = {}
    http: str = ""
    tags: dict[str, str] = {}
    programs: tuple[str, ...] = ()
    key: bytes = b""  # the CURVE key that the channels authenticate the member by
    identity: bytes = b""  # the Ed25519 key whose hash is the node id; checks `signature`
    admission: bytes = b""  # proves that the subject holds a key of the mesh
    certificate: bytes = b""  # set if the mesh has a certificate authority
    signature: bytes = b""


class Alive(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """A member's announcement that it is alive."""

    record: Record


class Suspect(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """A claim that a member is unresponsive. `identity` is the accuser's key, whose hash is its node id."""

    node_id: NodeId
    incarnation: Count
    accuser: NodeId
    identity: bytes = b""
    signature: bytes = b""


class Dead(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """A claim that a suspicion expired without refutation. `identity` is the accuser's key."""

    node_id: NodeId
    incarnation: Count
    accuser: NodeId
    identity: bytes = b""
    signature: bytes = b""


class Left(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """A member's announcement that it has left. `identity` is its key."""

    node_id: NodeId
    incarnation: Count
    identity: bytes = b""
    signature: bytes = b""


class Load(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """A member's load report: `busy` of its `slots` task slots are in use. `version` begins at `Record.started`."""

    node_id: NodeId
    version: Count
    slots: Count
    busy: Count


class UserEvent(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """A user event or, if `asks` is set, a query whose responses go to `origin`.

    If `counts` is set, members without a result send an empty response instead of none.
    """

    origin: NodeId
    number: Count  # per-origin sequence number; (origin, number) identifies the event
    name: Name
    payload: bytes
    asks: bool = False
    counts: bool = False


class Revoked(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """A revocation by the certificate authority. It permanently supersedes all other claims about the node."""

    node_id: NodeId
    incarnation: Count  # REVOKED
    signature: bytes = b""


REVOKED = 1 << 62  # above every incarnation, which are microseconds

StateClaim: TypeAlias = Suspect | Dead | Left | Revoked
Claim: TypeAlias = Alive | StateClaim
Update: TypeAlias = Claim | Load | UserEvent
LoadNow: TypeAlias = tuple[Count, Count, Count]  # version, slots, busy

NO_LOAD: LoadNow = (0, 0, 0)


class Ping(msgspec.Struct, array_like=True, frozen=True, tag=11):
    """A direct probe. `target` is the node id that the sender expects at the address."""

    sequence: Count
    target: NodeId
    source: NodeId
    load: LoadNow
    updates: list[bytes] = []


class Ack(msgspec.Struct, array_like=True, frozen=True, tag=12):
    """The response to a ping. `started` identifies the responding process."""

    sequence: Count
    source: NodeId
    started: Count
    load: LoadNow
    updates: list[bytes] = []


class PingRequest(msgspec.Struct, array_like=True, frozen=True, tag=13):
    """A request to ping `target` at `address` on the sender's behalf."""

    sequence: Count
    target: NodeId
    address: Address
    source: NodeId
    updates: list[bytes] = []


class Nack(msgspec.Struct, array_like=True, frozen=True, tag=14):
    """A helper's report that the target of a PingRequest has not responded yet."""

    sequence: Count
    source: NodeId


class Gossip(msgspec.Struct, array_like=True, frozen=True, tag=15):
    """A datagram that carries only updates."""

    source: NodeId
    updates: list[bytes]


class WrongTarget(msgspec.Struct, array_like=True, frozen=True, tag=16):
    """The response to a ping that was addressed to a different node id."""

    sequence: Count
    source: NodeId
    updates: list[bytes] = []


class IdentityConflict(msgspec.Struct, array_like=True, frozen=True, tag=17):
    """A notice that another process uses the receiver's identity. The receiver checks which started first."""

    name: Name
    address: Address
    started: Count


class QueryResponse(msgspec.Struct, array_like=True, frozen=True, tag=18):
    """A member's response to a user query. `has_none` marks a response without a result."""

    number: Count
    source: NodeId
    payload: bytes
    has_none: bool = False


class JoinRequest(msgspec.Struct, array_like=True, frozen=True, tag=21):
    """A request to join. `mesh_id` is empty if the sender has never been in a mesh.

    Padding keeps the request at least as large as the response, which prevents amplification attacks.

    With `inviter`, the sender's gossip address, it is an invitation into the sender's mesh and gets no response.
    protocol_level: the sender's. 0.9.0 leaves it out.
    """

    nonce: bytes
    node_id: NodeId
    name: Name
    mesh_id: str
    padding: bytes = b""
    inviter: str = ""
    protocol_level: int = 0

    def padded(self, sealed_bytes: int) -> JoinRequest:
        """Return a copy that fills a packet, given the size of this unpadded request on the wire."""
        return msgspec.structs.replace(self, padding=bytes(max(0, PACKET_BYTES - 2 - sealed_bytes)))


class IdentityHolder(msgspec.Struct, array_like=True, frozen=True):
    """The process that is believed to be using an identity."""

    name: Name
    address: Address
    started: Count


class JoinResponse(msgspec.Struct, array_like=True, frozen=True, tag=22):
    """An accepted join: the mesh id, the responder's record and any current `holder` of the joiner's identity.

    `clock_ms` is the responder's Unix time, for detecting clock skew; 0 if not reported. `dials_back`: it responds to
    a DialBackRequest.
    """

    nonce: bytes
    mesh_id: str
    alive: bytes
    holder: IdentityHolder | None = None
    clock_ms: int = 0
    dials_back: bool = False


class JoinRejection(msgspec.Struct, array_like=True, frozen=True, tag=23):
    """A rejected join. `retry` is set if the responder, `node_id`, is still joining itself.

    redirect: the "host:port" of a member to try instead. has_mesh: with `retry`, whether the responder belongs to a
    mesh, as after a restart; 0.9.0 does not report it. may_found: it is its own first seed, or does not know yet.
    """

    nonce: bytes
    node_id: NodeId
    reason: str
    retry: bool
    redirect: str = ""
    has_mesh: bool | None = None
    may_found: bool = False


class DialBackRequest(msgspec.Struct, array_like=True, frozen=True, tag=24):
    """A request to dial the sender at a gossip address and at its channels' ports on the same host.

    is_unreachable: the sender cannot reach the receiver's advertised address.
    """

    nonce: bytes
    mesh_id: str
    address: Address
    ports: Annotated[tuple[int, ...], msgspec.Meta(max_length=4)]
    is_unreachable: bool = False


class DialBackReport(msgspec.Struct, array_like=True, frozen=True, tag=25):
    """The result of a dial-back check: the ports that accept no connection.

    moved: the sender has changed its advertised address. is_direct: this copy was sent to the address under test.
    """

    nonce: bytes
    blocked: tuple[int, ...]
    moved: bool = False
    is_direct: bool = False


Message: TypeAlias = Ping | Ack | PingRequest | Nack | Gossip | WrongTarget | IdentityConflict | QueryResponse
JoinMessage: TypeAlias = JoinRequest | JoinResponse | JoinRejection | DialBackRequest | DialBackReport
Datagram: TypeAlias = Message | JoinMessage


class Entry(msgspec.Struct, array_like=True, frozen=True):
    """One member in a state exchange: its record, any claim against it, the claim's age, and its load."""

    alive: bytes
    claim: bytes
    age_s: Count
    load: LoadNow


class Exchange(msgspec.Struct, array_like=True, frozen=True):
    """A request or response of a state exchange (anti-entropy).

    source: the sender's Alive. load: the sender's load, so that a new member can route by it. digests: 8 bytes per
    bucket; empty to skip the comparison. entries: members that the receiver appears to lack. wanted: buckets that the
    sender requests. revocations_digest: digest of the sender's revocation list; None to skip the comparison.
    """

    source: bytes
    load: LoadNow
    digests: bytes = b""
    entries: list[Entry] = []
    wanted: bytes = b""
    revocations_digest: bytes | None = None


class PushPull(Request[Exchange], array_like=True, frozen=True):
    """A state exchange request on the coordination channel."""

    command: ClassVar[str] = "mesh.membership.push_pull"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = Exchange

    mesh_id: str
    exchange: Exchange


class ChannelPing(Request[Ack], array_like=True, frozen=True):
    """A ping on the coordination channel, for networks that lose or block datagrams."""

    command: ClassVar[str] = "mesh.membership.reach"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = Ack

    ping: Ping


_encode = msgspec.msgpack.Encoder().encode
_decode_update: Callable[[bytes], Update] = msgspec.msgpack.Decoder(Update).decode
_decode_datagram: Callable[[bytes], Datagram] = msgspec.msgpack.Decoder(Datagram).decode


def encode(message: Message | JoinMessage | Update) -> bytes:
    """Encode a message or claim as MessagePack."""
    return _encode(message)


def encode_datagrams(message: Message) -> list[bytes]:
    """Encode a message as one datagram body, or as several if a large record does not fit beside the rest."""
    body = _encode(message)
    if len(body) <= DATAGRAM_BYTES - SEAL_BYTES or not isinstance(message, Ping | Ack | Gossip | WrongTarget):
        return [body]
    bare = msgspec.structs.replace(message, updates=[])
    return [*(_encode(Gossip(message.source, [update])) for update in message.updates), _encode(bare)]


def decode_update(raw: bytes) -> Update:
    """Decode a claim, load report or user event. Raises msgspec.MsgspecError if invalid."""
    return _decode_update(raw)


def decode_datagram(raw: bytes) -> Datagram:
    """Decode a datagram body. Raises msgspec.MsgspecError if invalid."""
    return _decode_datagram(raw)


def metadata_bytes(tags: Mapping[str, str], programs: Sequence[str]) -> int:
    """Return the encoded size of tags and programs, which counts against METADATA_BYTES."""
    return len(_encode((user_tags(tags), programs)))


def check_size(record: Record) -> None:
    """Raise TooLarge if a record exceeds the gossip size limits."""
    took = metadata_bytes(record.tags, record.programs)
    if took > METADATA_BYTES:
        raise TooLarge(f"tags take {took} bytes, the cap is {METADATA_BYTES}; use fewer or shorter ones")
    whole = len(encode(Alive(record)))
    if whole > RECORD_BYTES:
        raise TooLarge(
            f"the membership record takes {whole} bytes, the cap is {RECORD_BYTES}; use a shorter name or address"
        )
