"""`up --seed` reports what it has joined, or how to leave the mesh that a forgotten `--seed` has founded."""

from __future__ import annotations

import shutil

from tests.acceptance.user_machines import Machine
from tests.support.waiting import wait_until


def test_the_advice_after_a_forgotten_seed_leads_into_the_mesh(machines: list[Machine]) -> None:
    server, box, laptop = machines
    assert "tolerates" not in server(f"up {server.flags}")
    seed = f"--seed {server.json('members')[0]['address']}"
    key = f"--mesh-key {next(server.home.rglob('mesh.key'))}"
    laptop(f"up --client {laptop.flags} {seed} {key}")  # a founder that is alone would join the other mesh

    assert "founded a mesh" in box(f"up {box.flags}")
    box("down")
    assert "`meshnode down --leave`" in box(f"up {seed} {key}", code=1)
    without_key = box(f"up {seed}")
    assert "warning: box has reached no other member" in without_key
    assert "`meshnode down --leave`" in without_key

    box("down --leave")
    joined = " ".join(box(f"up {box.flags} {seed} {key}").split())
    assert "box joined the mesh" in joined
    assert "tolerates 0 failures: while the only voter, server, is down" in joined
    assert "warning" not in joined


def test_variables_name_the_mesh_and_its_key_as_the_flags_do(machines):
    server, box, _ = machines
    server(f"up {server.flags}")
    box(f"up {box.flags}")
    box.environment["MESHNODE_SEEDS"] = server.json("members")[0]["address"]
    assert "warning: box has reached no other member" in box("up")

    box("down --leave")
    assert "--mesh-key" in box(f"up {box.flags}", code=2)
    shutil.copy(next(server.home.rglob("mesh.key")), box.home / "copy.key")
    box.environment["MESHNODE_KEY_FILE"] = "copy.key"
    assert "box joined the mesh" in box(f"up {box.flags}")

    notices = box("cluster up -n 1")
    assert "MESHNODE_SEEDS is set, so a new cluster joins that mesh" in notices
    assert "API keys" not in notices
    assert server.alive() == ["box", "node-1", "server"]


def test_a_first_seed_says_that_it_has_founded_a_mesh_and_moves_while_that_is_unused(machines):
    server, box, laptop = machines
    server(f"up {server.flags}")
    key = f"--mesh-key {next(server.home.rglob('mesh.key'))}"
    own = f"--seed 127.0.0.1:{box.flags.split()[-1]}"
    laptop(f"up {laptop.flags} {key} {own} --seed {server.json('members')[0]['address']}")

    laptop("down")
    assert "box founded a mesh, because no seed is in one" in box(f"up {box.flags} {key} {own}")
    laptop("up")
    wait_until(lambda: server.alive() == ["box", "laptop", "server"], "the move")


def test_a_first_seed_says_for_whom_it_waits(machines):
    server, box, _ = machines
    own, other = (f"127.0.0.1:{one.flags.split()[-1]}" for one in (server, box))
    server("keygen --out mesh.key")
    output = server(f"up {server.flags} --mesh-key mesh.key --seed {own} --seed {other} --join-timeout 8", code=1)
    warning, error = " ".join(output.split()).split("the node did not start")
    assert f"waiting for {other}" in warning
    assert f"waiting for {other}" in error
