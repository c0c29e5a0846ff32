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
    """The number and cost of priced responses, by task and model."""

    def __init__(self) -> None:
        self._tasks: dict[str, dict[str, tuple[int, int]]] = {}

    def add(self, mark: str, name: str, money: int) -> None:
        """Record one response. name: the model as DSPy names it. money: in nanodollars."""
        models = self._tasks.setdefault(mark, {})
        if name in models or len(models) < MAX_MODELS:
            count, total = models.get(name, (0, 0))
            models[name] = count + 1, total + money
        if len(self._tasks) > MAX_TASKS:
            del self._tasks[next(iter(self._tasks))]

    def settle(self, mark: str, account: Account | None) -> bool:
        """Fill in the costs that a finished task's account lacks, and forget the task. Return whether it cost money."""
        models = self._tasks.pop(mark, {})
        for use in () if account is None else account.uses:
            count, money = models.get(use.model, (0, 0))
            if not use.priced and count >= use.answered > 0:
                use.priced, use.money = use.answered, money
        return any(money for _, money in models.values())


task_costs = TaskCosts()
