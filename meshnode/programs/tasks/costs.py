"""The cost of the model requests of running tasks, as the gateway saw it.

DSPy reports only tokens, which do not show that a response was cached or shared and therefore free. One registry serves
the whole process; tasks are identified by their marks.
"""

from __future__ import annotations

from meshnode.account import Account
from meshnode.usage import MAX_MODELS

MESH_MODEL_PREFIX = "mesh/"  # prefix of mesh model names in DSPy programs
MAX_TASKS = 8192  # tasks that end without a reply leave their entry behind


class TaskCosts:
    """The cost of each priced response in order, by task and model."""

    def __init__(self) -> None:
        self._tasks: dict[str, dict[str, list[int]]] = {}

    def add(self, mark: str, name: str, money: int) -> None:
        """Record one response. name: the model as DSPy names it. money: in nanodollars."""
        models = self._tasks.setdefault(mark, {})
        if name in models or len(models) < MAX_MODELS:
            models.setdefault(name, []).append(money)
        if len(self._tasks) > MAX_TASKS:
            del self._tasks[next(iter(self._tasks))]

    def settle(self, mark: str, account: Account | None) -> bool:
        """Fill in the costs that a finished task's account lacks, and forget the task. Return whether it cost money."""
        models = self._tasks.pop(mark, {})
        uses = () if account is None else account.uses
        for use in uses:
            costs = models.get(use.model, [])
            if not use.priced and len(costs) >= use.answered > 0:
                use.priced, use.money = use.answered, sum(costs)
                if use.judge is not None and use.judge.answered:  # the metric runs last
                    use.judge.priced = use.judge.answered
                    use.judge.money = sum(costs[-use.judge.answered :])
        return any(map(any, models.values()))


task_costs = TaskCosts()
