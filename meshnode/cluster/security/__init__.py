"""Authentication and encryption between nodes.

    keyfile              the mesh key file         keyring            accepted and derived keys (HKDF)
    datagram_encryption  ChaCha20-Poly1305         replay_protection  rejects replayed datagrams
    claim_signing        Ed25519 signatures        certificates       optional CA and revocation
    peer_allowlist       CURVE keys by node        keyed_mesh         assembles the above for a node
    factory              mode from a Config        key_rotation       replaces the key on all members

There are three kinds of key:

    mesh key       Grants access. It encrypts all datagrams, including joins, so a node without it gets no response.
                   Records carry a tag derived from it, so removing a key evicts nodes that have no newer one.
    identity key   Proves identity. A node id is the hash of an Ed25519 key. Records are signed by their subject,
                   Suspect and Dead claims by the accuser. Forged claims are rejected and never forwarded.
    CURVE key      Authenticates connections. It is generated at each start and published in the signed record. All
                   four channels use it for mutual authentication and forward secrecy (CurveZMQ, RFC 26).

First connection. Gossip may not have delivered a joiner's CURVE key yet, so before connecting a node sends the peer its
signed record in an encrypted datagram (an introduction). If that is late or lost, the handshake waits briefly
(`channels.security`) and the next attempt resends it. The record is verified exactly like gossip, and nothing is
accepted provisionally. Outsiders cannot start a handshake, since CURVE needs the server's key, which appears only in
encrypted records.

Cost (`python -m benchmarks.encryption 2`, two shared cores, loopback, encrypted versus plain): 1.45x the p50 of one
call, 0.87x the throughput with 256 in flight, 0.67x with 1 MiB bodies, and 2.3 ms instead of 0.5 to connect. A datagram
takes 4 us to encrypt, 7 to decrypt and 29 to reject if forged. A claim takes 50 us to sign and 190 to verify, once.

Limits. Any holder of the mesh key can read all datagrams and spoof the unsigned ones: pings and acks (hiding a
failure), load reports (steering work), and user events, queries and responses. Treat an event as a notification and
fetch the data with an authenticated call. Claims and connections cannot be forged. A revoked node immediately loses its
channels and membership but still holds the mesh key, so after a compromise both revoke the node and rotate the key.

Replays have no effect, in the same mesh or another. Across a receiver restart this relies on the datagram naming the
receiver's epoch (`replay_protection`). A first contact names none and relies on clocks: it can be accepted once more
after a restart if the sender's clock is ahead by more than the restart took. Two meshes that share a key file respond
to each other's joins with a rejection. A ping replayed to another node gets an encrypted WrongTarget. Clocks must agree
within a minute. A network observer can see who joins and the traffic volumes.
"""
