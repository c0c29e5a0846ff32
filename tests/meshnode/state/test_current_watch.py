"""A dict that is built from `watch(current=True)` ends equal to the state."""

import random

import pytest

from meshnode.errors import InvalidInput
from meshnode.state import watch as watching
from tests.meshnode.state.lagging_node import Sleeper, summarize


def apply(view, changes):
    for change in changes:
        if change.what == "removed":
            del view[change.name]
        else:
            view[change.name] = change.value


@pytest.mark.parametrize("watched", [None, "a"])
@pytest.mark.parametrize("seed", range(10))
async def test_a_view_equals_the_state_despite_snapshots_and_slow_reading(seed, watched, monkeypatch):
    monkeypatch.setattr(watching, "MAX_WAITING_BYTES", 3 * watching.CHANGE_BYTES)
    rng = random.Random(seed)
    node = Sleeper()

    async def write(variables):
        for _ in range(rng.choice((1, 2, 40))):
            name = rng.choice("abcdef")
            if name not in variables.all():
                await variables.register(name, int, rng.randrange(100))
            elif rng.random() < 0.3:
                await variables.unregister(name)
            else:
                await variables.set(name, rng.randrange(100))

    await write(node.variables)
    watch = node.variables.watch(watched, current=True)
    view = {}
    for _ in range(30):
        if rng.random() < 0.5:
            await write(node.variables)
        else:
            node.others.state.machine.restore(node.state.machine.snapshot())
            node.others.state._sequence = node.state._sequence
            await write(node.others)
            node.wake()
        expected = {name: value for name, value in node.variables.all().items() if watched in (None, name)}
        if rng.random() < 0.3:
            while view != expected:
                apply(view, [await watch.get(60)])
        elif rng.random() < 0.5:
            apply(view, watch.take())
            assert view == expected


async def test_catching_up_reports_the_gap_and_repeats_nothing():
    node = Sleeper()
    await node.others.register("same", int, 1)
    await node.others.register("gone", int, 2)
    node.wake()
    watch = node.variables.watch(current=True)
    await node.others.unregister("gone")
    node.wake()
    assert summarize(watch.take()) == [("registered", 1, None), ("registered", 2, None), ("removed", 2, (4, 4))]
    with pytest.raises(InvalidInput):
        node.variables.watch(current=True, after=0)


async def test_a_new_client_begins_with_the_current_value_instead_of_the_past(nodes):
    founder = await nodes.start("n1")
    await founder.variables.register("n", int, 0)
    await founder.variables.set("n", 1)
    client = await nodes.start("client", role="client")
    with client.variables.watch(current=True) as watch:
        assert (await watch.get(60)).value == 1
        await founder.variables.set("n", 2)
        await founder.variables.set("n", 3)
        assert [(await watch.get(60)).value for _ in range(2)] == [2, 3]
