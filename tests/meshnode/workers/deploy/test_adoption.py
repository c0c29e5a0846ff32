"""The apps that hosts have on their own become releases, in whatever order the hosts propose them."""

from itertools import permutations

import pytest

from consensus.machines.composite import Machine
from consensus.machines.promotions import Promote
from consensus.machines.releases import Code, Release, Switch, Switched
from meshnode.workers.deploy.rules import adoption


def app(files, at, programs=("qa",), **fields):
    return Release(Code(files, installs=False), at=at, programs=programs, **fields)


def adopt(machine, hosts, previous=None):
    for host, local in hosts:
        if (command := adoption(machine, local, previous, host)) is not None:
            assert isinstance(machine.releases.apply(command), Switched)
        assert adoption(machine, local, previous, host) is None
    return {(one.code.files, one.hosts, one.programs) for one in machine.releases.current()}


@pytest.mark.parametrize(
    ("apps", "expected"),
    [
        ([app("new", 2), app("new", 2.1), app("missed", 1)], {("new", (), ("qa",))}),
        ([app("x", 1, hosts=("",)), app("x", 1, hosts=("",))], {("x", ("a", "b"), ("qa",))}),
        ([app("x", 1), app("x", 1, ("rank",))], {("x", (), ("qa", "rank"))}),
        ([app("x", 1), app("y", 2, ("rank",), hosts=("",))], {("x", (), ("qa",)), ("y", ("b",), ("rank",))}),
        ([app("x", 1, number=7), app("x", 1, number=7)], {("x", ("a", "b"), ("qa",))}),
    ],
    ids=["one missed a push", "named hosts", "each loads its own app", "other programs", "the mesh lost its state"],
)
def test_the_order_of_hosts_does_not_matter(apps, expected):
    for hosts in permutations(zip("abc", apps, strict=False)):
        assert adopt(Machine(), hosts) == expected


@pytest.mark.parametrize("local", [app("old", 99), app("old", 99, ("rank",), number=3)])
def test_a_host_that_returns_late_replaces_no_push(local):
    machine = Machine()
    machine.releases.apply(Switch(0, (Release(Code("pushed"), programs=("qa",), at=5),)))
    assert adopt(machine, [("a", local)]) == {("pushed", (), ("qa",))}


def test_the_previous_app_gets_the_state_that_it_ran_with():
    machine = Machine()
    for at in (2, 4):
        machine.promotions.apply(Promote("qa", b"", f"at {at}", at=at))
    adopt(machine, [("a", app("second", 3))], previous=app("first", 1, (), ended_at=3))
    first, second = machine.releases
    assert second.replaced == (first.number,)
    assert [machine.releases.version_in(one, "qa").digest for one in (first, second)] == ["at 2", "at 4"]
