"""Drives a state machine with client sessions."""

from __future__ import annotations

from typing import Any

from consensus.machines import formats
from consensus.machines.composite import Change, Command, Machine, decode_result, encode_advance, encode_command
from consensus.machines.sessions import Start
from consensus.machines.values import Declaration
from consensus.machines.variables import Register
from consensus.raft import client_sessions as clients


class Replica:
    """A machine with one client, which never repeats a command."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.index = self.sequence = 0
        self.changes: list[Change] = []
        self.client = self._apply(clients.encode(clients.Open())).session

    def run(self, command: Command) -> Any:
        self.sequence += 1
        run = clients.Run(self.client, self.sequence, self.sequence - 1, encode_command(command))
        return decode_result(self._apply(clients.encode(run)).result)

    def advance(self, log_ms: int) -> list[Change]:
        before = len(self.changes)
        self._apply(encode_advance(log_ms))
        return self.changes[before:]

    def _apply(self, data: bytes) -> Any:
        self.index += 1
        outcome, changes = self.machine.apply(self.index, data)
        self.changes += changes
        return outcome


def with_variable(state_format: int) -> Replica:
    replica = Replica()
    replica._apply(formats.encode_raise_format(state_format))
    replica.run(Start("s", "node-a", 500))
    replica.run(Register(Declaration("v", "int", 0)))
    return replica
