"""The promotion state machine against a list used as a stack."""

from hypothesis import given
from hypothesis import strategies as st

from consensus.machines.promotions import MAX_HISTORY, MAX_STATE_BYTES, MAX_VERSIONS, Promote, Promotions, RollBack
from consensus.machines.values import Refusal


def promote(word):
    return Promote("qa", word.encode(), word)


@given(st.lists(st.sampled_from(["a", "b", "c", None]), max_size=MAX_VERSIONS))
def test_versions_form_a_stack_that_survives_snapshots(steps):
    machine, stack, numbers = Promotions(), [], iter(range(1, 100))
    for word in steps:
        result = machine.apply(RollBack("qa") if word is None else promote(word))
        assert isinstance(result, Refusal) == (word is None and not stack)
        if word is None:
            stack = stack[:-1]
        elif not stack or stack[-1][1] != word:
            stack.append((next(numbers), word))
        data, machine = machine.dump(), Promotions()
        machine.restore(data)
        assert [(one.number, one.state.decode()) for one in machine.of("qa").versions] == stack


def test_a_rollback_never_skips_a_version_that_was_dropped():
    machine = Promotions()
    for number in range(1, MAX_HISTORY + 2):
        machine.apply(promote(str(number)))
    for _ in range(MAX_VERSIONS - 1):
        machine.apply(RollBack("qa"))
    assert "retained" in machine.apply(RollBack("qa")).message
    assert machine.of("qa").current.number == MAX_HISTORY + 2 - MAX_VERSIONS
    assert len(machine.of("qa").history) == MAX_HISTORY


def test_malformed_commands_change_nothing():
    machine = Promotions()
    for command in (
        Promote("", b"", ""),
        Promote("qa", bytes(MAX_STATE_BYTES + 1), ""),
        Promote("qa", b"", "", at=float("nan")),
        Promote("qa", b"", "", source="x" * 1000),
    ):
        assert isinstance(machine.apply(command), Refusal)
    assert machine.dump() == Promotions().dump()
