"""What models were asked: counted where a program asks, told by its worker to the node, served there at /metrics.

    from meshnode import usage
    usage.count("gpt-4o-mini", prompt_tokens=812, completion_tokens=40)
    usage.count("gpt-4o-mini", error="429: slow down")

DSPy programs are counted by themselves. A program that asks a model by other means calls `count` after each request
that went out; what a cache answered is none.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping
from contextvars import ContextVar
from typing import Any

import msgspec

from channels.text import readable
from meshnode.core.text.redaction import hide_in_text

MAX_MODELS = 32  # a program that makes up names must not fill the node's memory, or Prometheus'
OTHER = "other"
MAX_ERROR = 300
FAILING = 3
#: The node's error message for model requests of a cancelled task. Clients wrap it in their own exception types.
TASK_CANCELLED = "this run was stopped, or ran out of its time"


class Use(msgspec.Struct, array_like=True):
    """Of one model, since the start or since it was told last.

    failing: requests that failed since the last one that was answered. error: what the newest of those said. priced:
    those of which it is known what they cost; money: that, in billionths of a dollar.
    """

    model: str
    answered: int = 0
    failed: int = 0
    prompt_tokens: int = 0
    completion_tokens: int = 0
    failing: int = 0
    error: str = ""
    priced: int = 0
    money: int = 0


class Tally:
    """Counts by model. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._uses: dict[str, Use] = {}

    def __deepcopy__(self, _: Any) -> Tally:
        return self  # what a copy of its holder counts is of the same run

    def count(
        self,
        model: str,
        *,
        prompt_tokens: int = 0,
        completion_tokens: int = 0,
        error: str | None = None,
        money: int | None = None,
    ) -> None:
        """One request; `error` says why it failed, None that it was answered. money: see `Use`; None: not known."""
        failed = error is not None
        tokens = (int(prompt_tokens), int(completion_tokens))
        said = hide_in_text(error)[:MAX_ERROR] if error else ""
        priced = (int(money is not None), money or 0)
        self.add([Use(readable(model), not failed, failed, *tokens, int(failed), said, *priced)])

    def add(self, uses: Iterable[Use]) -> None:
        """What was told by others."""
        with self._lock:
            for told in uses:
                known = told.model in self._uses or len(self._uses) < MAX_MODELS
                name = told.model if known else OTHER
                use = self._uses.setdefault(name, Use(name))
                use.answered += told.answered
                use.failed += told.failed
                use.prompt_tokens += told.prompt_tokens
                use.completion_tokens += told.completion_tokens
                use.priced += told.priced
                use.money += told.money
                use.failing = told.failing if told.answered else use.failing + told.failing
                use.error = told.error if told.failing else "" if told.answered else use.error

    def take(self) -> list[Use]:
        """What came together since the last time; it begins anew."""
        if not self._uses:
            return []
        with self._lock:
            uses, self._uses = self._uses, {}
        return list(uses.values())

    def describe(self) -> list[dict[str, Any]]:
        """Each model as plain values, sorted by name."""
        with self._lock:
            return [_plain(use) for _, use in sorted(self._uses.items())]


def _plain(use: Use) -> dict[str, Any]:
    told = msgspec.structs.asdict(use)
    priced, money = told.pop("priced"), told.pop("money")
    return {**told, "cost_usd": money / 1e9} if priced else told


def use_of(told: Mapping[str, Any]) -> Use:
    """What `Tally.describe` tells of a model, to be added up again. Of `priced` only whether it is 0 is known."""
    values = dict(told)
    usd = values.pop("cost_usd", None)
    return Use(**values) if usd is None else Use(**values, priced=1, money=round(usd * 1e9))


_of_this_process = Tally()
#: Where the run that is under way here has its requests counted, too; see `meshnode.account`.
counted_also: ContextVar[Tally | None] = ContextVar("meshnode_counted_also", default=None)


def count(
    model: str,
    *,
    prompt_tokens: int = 0,
    completion_tokens: int = 0,
    error: str | None = None,
    money: int | None = None,
    run: Tally | None = None,
) -> None:
    """One request that went out; `error` says why it failed, None that it was answered.

    money: what it cost, in billionths of a dollar; None: not known. run: the `counted_also` of the run that asked, for
    requests from threads that it began: they have contexts of their own.

    A request that the node aborted because its task was cancelled says nothing about the model, and is not counted.
    """
    if error is not None and TASK_CANCELLED in error:
        return
    for tally in (_of_this_process, counted_also.get() or run):
        if tally is not None:
            tokens = {"prompt_tokens": prompt_tokens, "completion_tokens": completion_tokens}
            tally.count(model, **tokens, error=error, money=money)


take = _of_this_process.take
