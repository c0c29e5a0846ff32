"""The user's own `random` gives the same numbers with a mesh in the process as without."""

from __future__ import annotations

import random

import meshnode


def test_mesh_does_not_consume_global_random_numbers() -> None:
    random.seed(5)
    expected = [random.random() for _ in range(3)]
    random.seed(5)
    with meshnode.connect() as mesh:
        mesh.variables.register("count", int, 1)
        mesh.variables.set("count", 2)
        assert [random.random() for _ in range(3)] == expected
