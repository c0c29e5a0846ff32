"""Invitations between in-process nodes, redeemed over real TLS connections."""

from __future__ import annotations

import asyncio
import ssl
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from meshnode import Node
from meshnode.cluster.invitations.exchange import Grant, redeem
from meshnode.cluster.invitations.service import create_invitation, list_invitations, revoke_invitation
from meshnode.cluster.invitations.token import Token, parse_token
from meshnode.cluster.security.keyfile import KeyFile, load_keys, make_key, parse_keys, save_keys
from meshnode.core.addresses import split_address
from meshnode.errors import InvalidInput, JoinError
from tests.meshnode.cluster.security.conftest import Nodes
from tests.meshnode.cluster.security.conftest import nodes as nodes
from tests.meshnode.cluster.security.parts import certify, new_authority


async def invite(node: Node, expires_in_s: float = 600) -> Token:
    return parse_token((await create_invitation(node.mesh, expires_in_s))[2])


async def use(token: Token, mesh_id: str | None = None) -> Grant:
    return await asyncio.to_thread(redeem, token, token.address, by="bob@box", mesh_id=mesh_id)


@pytest.mark.parametrize("transport", ["udp", "tcp"])
async def test_of_concurrent_joiners_exactly_one_gets_the_key(nodes: Nodes, transport: str) -> None:
    server = await nodes.start("server", gossip_transport=transport)
    with capture_logs() as logs:
        token = await invite(server)
        outcomes = await asyncio.gather(*(use(token) for _ in range(3)), return_exceptions=True)
    (grant,) = (one for one in outcomes if isinstance(one, Grant))
    assert parse_keys(grant.key_file, "grant") == load_keys(nodes.key_file())
    assert grant.settings == {"gossip_profile": "local", "gossip_transport": transport}
    assert sum("already used by bob@box (127.0.0.1)" in str(one) for one in outcomes) == 2
    actions = [record["action"] for record in logs if record["event"] == "audit"]
    assert actions == ["invitation.create", "invitation.use", "credential.reject", "credential.reject"]
    assert token.encode() not in str(logs)


async def test_a_client_invites_lists_and_revokes_through_its_relay(nodes: Nodes) -> None:
    server = await nodes.start("server")
    laptop = await nodes.start("laptop", server, outbound_only=True)
    revoked, expired, valid = await invite(laptop), await invite(laptop, 1e-6), await invite(laptop)
    assert (valid.issuer, valid.address) == (server.node_id, server.ready["gossip"])
    first = (await list_invitations(laptop.mesh))[0][1].id
    await revoke_invitation(laptop.mesh, first)
    with pytest.raises(InvalidInput, match="no reachable node has an open invitation"):
        await revoke_invitation(laptop.mesh, first)
    for token, problem in ((revoked, "revoked"), (expired, "expired"), (replace(valid, secret=bytes(16)), "unknown")):
        with pytest.raises(JoinError, match=problem):
            await use(token)
    assert [one.status for _, one in await list_invitations(laptop.mesh)] == ["revoked", "expired", "open"]
    *_, text = await create_invitation(laptop.mesh, 60, relay_address="gateway.example:443")
    assert parse_token(text).address == "gateway.example:443"


async def test_a_failed_attempt_does_not_spend_the_token(nodes: Nodes) -> None:
    server, other = await nodes.start("server"), await nodes.start("other", key_file=nodes.key_file("other.key"))
    token = await invite(server)
    with capture_logs() as logs, pytest.raises(JoinError, match="not the node that issued this token"):
        await use(replace(token, address=other.ready["gossip"]))
    assert [record for record in logs if record["event"] == "audit"] == [], "the secret was never sent"
    with pytest.raises(JoinError, match="belongs to another mesh"):
        await use(token, other.mesh_id)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    for request, tls in ((b"\x16\x03\x01\x00\x02no", None), (b'{"secret": 1}\n', context), (b"x" * 5000, context)):
        reader, writer = await asyncio.open_connection(*split_address(token.address), ssl=tls)
        writer.write(request)
        writer.write_eof() if tls is None else None
        response = (await asyncio.gather(reader.read(), return_exceptions=True))[0]
        assert isinstance(response, OSError) or b"key_file" not in response
        writer.transport.abort()
    assert await use(token, server.mesh_id)


async def test_a_mesh_with_certificates_issues_no_tokens(nodes: Nodes) -> None:
    authority = new_authority()
    save_keys(nodes.folder / "mesh.key", KeyFile((make_key(),), authority=authority.public_key))
    server = await nodes.start("server", data_dir=certify(nodes.folder / "server", authority))
    with pytest.raises(InvalidInput, match="meshnode ca sign"):
        await invite(server)
