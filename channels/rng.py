"""A private random number generator for jitter and random choices.

The global `random` state belongs to the user: a seeded program must get the same numbers with or without a mesh, and
its seed must not make all nodes choose alike.
"""

from random import Random

chance = Random()
