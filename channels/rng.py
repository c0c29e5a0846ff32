"""Chance of the mesh's own, for pauses and choices.

Python's `random` is the user's: who seeds it expects the same numbers with a mesh in the process as without, and
wants no two nodes to choose alike.
"""

from random import Random

chance = Random()
