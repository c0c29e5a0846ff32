"""Gossip membership.

    swim              the protocol core; start here    service         runs the core on sockets and the event loop
    member_view       applies and refutes claims       member_table    known members and claim precedence
    failure_detector  probes                           suspicion       suspicion timeouts
    broadcast_queue   updates waiting to be gossiped   local_health    Lifeguard's local health multiplier
    messages          wire messages                    effects         actions requested by the core
    settings          timing profiles                  claim_authority interface for signing claims
    join              the join handshake               user_events     user events and queries
    seed_outcomes     why seeds did not accept a join  dead_retries    which dead members to ping
    udp_transport     UDP and the datagram envelope    tcp_transport   the same over TCP
    peers_file        peers persisted for a restart    channel_peers   registers members with the channels
    release_info      a node's release and traits      old_members     refuses members that are too old

See docs/membership.md for the guarantees. An idle node holds few data connections: those of Raft, one to
the replica it follows, and a few from recent state exchanges. They open on demand and close after a minute idle.
"""
