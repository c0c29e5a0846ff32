"""What a node turns by itself, within bounds: how many workers it has, which model it asks, how much it caches.

    figures of the node -> controllers (pure) -> proposals -> engine -> knobs
                                                                 |
                                                                 +-> book: each decision, its reason, its effect

    proposals   what passes between them
    engine      asks the controllers, keeps to modes and bounds, measures effects, takes back; pure as they are
    knobs       what can be turned, and where its value was configured
    book        the decisions, on disk
    workers     how many there are; by demand, which foretells the work
    choice      which of several models answers; by quality, which asks them examples
    cache       how large it is
    limits      how many calls at once a model server gets; by concurrency, which finds it out
    service     a running node's: gathers figures, turns knobs, tells the mesh

Each node turns its own knobs by its own figures, so there is no leader among them, and a mesh of one node works. The
pure ones know no clock, socket or loop: the simulator in `tests/simulation/controllers` drives the same code.
"""

from __future__ import annotations
