"""Replicas reach the same state regardless of Python version and call stack depth."""

from __future__ import annotations

import string

import pytest

from consensus.machines.composite import Machine, Outcome, decode_result, encode_command, nests_too_deep
from consensus.machines.values import Declaration, Refusal
from consensus.machines.variables import Register, Set, Unregister
from consensus.nested_msgpack import MAX_NESTING
from consensus.raft import client_sessions as clients


def later(command: bytes, levels: int) -> bytes:
    """A command as a later version may write it: one more field, which nests."""
    return bytes([command[0] + 1]) + command[1:] + b"\x91" * levels + b"\xc0"


@pytest.mark.parametrize("frames", [0, 800])
def test_nesting_limit_is_independent_of_stack_depth(frames: int) -> None:
    def apply(index: int, data: bytes, frames: int = frames) -> Outcome:
        return apply(index, data, frames - 1) if frames else machine.apply(index, data)[0]

    machine = Machine()
    machine.apply(1, clients.encode(clients.Open()))
    machine.apply(2, clients.encode(clients.Run(1, 1, 0, encode_command(Register(Declaration("n", "int", 0))))))
    for sequence, levels in enumerate((1, 998, MAX_NESTING - 1, MAX_NESTING), 2):
        for at, command in enumerate((Set("n", levels), Unregister("unknown"))):
            inner = later(encode_command(command), levels)
            entry = clients.encode(clients.Run(1, 10 * sequence + at, 0, inner))
            outcome = apply(10 * sequence + at, entry)
            assert isinstance(outcome, clients.Applied)
            is_refused = isinstance(decode_result(outcome.result), Refusal)
            assert is_refused == nests_too_deep(entry) == (levels == MAX_NESTING)
    assert machine.variables.get("n").value == MAX_NESTING - 1  # type: ignore[union-attr]  # it is registered
    for index, levels in enumerate((MAX_NESTING - 1, MAX_NESTING), 100):
        entry = later(clients.encode(clients.Open()), levels)
        assert (apply(index, entry) == clients.Malformed()) == nests_too_deep(entry) == (levels == MAX_NESTING)


def test_stack_exhaustion_raises_instead_of_rejecting_the_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine()
    machine.apply(1, clients.encode(clients.Open()))

    def out_of_stack(*_: object) -> None:
        raise RecursionError

    monkeypatch.setattr(machine.variables, "apply", out_of_stack)
    entry = clients.encode(clients.Run(1, 1, 0, encode_command(Unregister("name"))))
    with pytest.raises(RecursionError):
        machine.apply_all(2, [entry])


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (string.printable[:50], repr(string.printable[:50])),
        (string.printable[-40:], repr(string.printable[-40:])),
        ("it's", repr("it's")),
        ("größe it's", '"größe it\'s"'),
        ('größe \\ "it\'s"\n\u202e', "'größe \\\\ \"it\\'s\"\\n\\u202e'"),
        # Python 3.11 escapes both characters in `repr`; 3.12 and 3.14 print them.
        ("\U0001fae8 \U0001fae9", "'\U0001fae8 \U0001fae9'"),
    ],
)
def test_result_text_is_independent_of_the_python_version(value: str, shown: str) -> None:
    machine = Machine()
    machine.apply(1, clients.encode(clients.Open()))
    for sequence, command in enumerate(
        (
            Register(Declaration("mode", "choice", "a", choices=("a",))),
            Set("mode", value),
            Register(Declaration("mode", "choice", "a", choices=("a", value))),
        ),
        1,
    ):
        outcome, _ = machine.apply(1 + sequence, clients.encode(clients.Run(1, sequence, 0, encode_command(command))))
        assert isinstance(outcome, clients.Applied)
        result = decode_result(outcome.result)
        if sequence > 1:
            assert isinstance(result, Refusal)
            expected = f"mode: {shown} is not one of 'a'" if sequence == 2 else f"choices is ('a',), not ('a', {shown})"
            assert expected in result.message
