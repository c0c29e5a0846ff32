"""An example without a row yet, and the prediction that it keeps while only its metric has to run again."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace

from meshnode.account import Account
from meshnode.core.serialization import pack
from meshnode.evaluation.results import Row
from meshnode.programs.tasks.observation import TaskOptions
from meshnode.programs.tasks.result import Observed, TaskReply
from meshnode.usage import Tally


class PendingExample(msgspec.Struct, gc=False):  # there are tens of thousands, in no cycle
    """An example and its latest attempt.

    state: the program state to run it with. kept: the reply whose prediction is scored instead of running the program.
    is_restored: `kept` comes from a stored row. failure: the last failed row, while that is not final.
    """

    example: Any
    packed: bytes
    options: TaskOptions | None
    state: bytes | None
    reply: TaskReply | None = None
    prediction: Any = None
    node_errors: dict[str, str] = {}  # retryable errors, by node
    kept: TaskReply | None = None
    is_restored: bool = False
    failure: Row | None = None

    @property
    def task_options(self) -> TaskOptions | None:
        """The options for its next task."""
        if self.kept is None:
            return self.options
        return replace(self.options or TaskOptions(), prediction=self.kept.prediction)

    @property
    def given_prediction(self) -> bytes:
        """The packed prediction that came with the example; empty unless the evaluation only scores."""
        return b"" if self.options is None else self.options.prediction or b""

    def receive(self, reply: TaskReply) -> None:
        """Store a reply. If it only scored the kept prediction, add the time, usage and conditions of that."""
        if (kept := self.kept) is not None:
            seen, more = kept.observed or Observed(), reply.observed or Observed()
            observed = Observed((*seen.facts, *more.facts), seen.truncated, seen.files or more.files, seen.cached)
            account = _combined(kept.account, reply.account)
            reply = replace(reply, seconds=kept.seconds + reply.seconds, account=account, observed=observed)
        self.reply = reply

    def hold(self, failure: Row) -> None:
        """Remember a failure that is not final. If it came from the metric, keep the prediction."""
        self.failure = failure
        if self.reply is not None and self.reply.caught is not None:  # it may be the program's fallback
            self.discard_prediction()
        elif self.kept is None and self.reply is not None and self.reply.prediction:
            self.kept = self.reply

    def restore(self, stored: Row) -> None:
        """Keep the prediction of a stored row whose metric failed."""
        if stored.prediction is not None:
            observed = Observed(stored.facts or (), stored.truncated, cached=stored.cached)
            account = Account(list(stored.uses)) if stored.uses else None
            self.kept = TaskReply(pack(stored.prediction), seconds=stored.seconds, account=account, observed=observed)
            self.prediction, self.is_restored = stored.prediction, True

    def discard_prediction(self) -> None:
        """Run the program again at the next attempt."""
        self.kept, self.prediction, self.is_restored = None, None, False


def _combined(first: Account | None, second: Account | None) -> Account | None:
    if first is None or second is None:
        return first or second
    tally = Tally()
    tally.add([*first.uses, *second.uses])
    return Account(tally.take(), [*first.steps, *second.steps], first.left_out + second.left_out)
