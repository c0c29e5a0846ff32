"""Membership: who is in the mesh, by gossip.

    swim          the core, and how the protocol works; start reading there
    beliefs       claims: what is believed, refuted, passed on       probing     who answers
    members       the table, and which claim wins                    suspicion   how long a suspect may refute
    broadcasts    what goes into the next datagram                   health      doubt in oneself
    messages      what travels                                       effects     what the core asks to be done
    settings      profiles                                           authority   the seam for signatures
    service       the core on sockets and the event loop: `Membership`
    joining       the first contact                                  events      users' events and queries
    datagrams     UDP, and the seam for sealing                      streams     the same over TCP
    peers_file    known peers, for a restart

docs/membership.md says what to expect of it, with all figures. An idle node holds few data links: Raft's, one to whom
it follows, and a few of late exchanges. They are made when there is something to say and closed after a minute without
use.
"""
