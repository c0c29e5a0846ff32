"""A `dspy.GEPA` that reflects on several minibatches concurrently, and validates only the most promising child."""

from __future__ import annotations

import contextvars
import copy
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import dspy

from meshnode.core.logs import get_logger
from meshnode.errors import InvalidInput
from meshnode.integrations.dspy import internals
from meshnode.integrations.dspy_patches import hooks, table
from meshnode.integrations.dspy_patches.evaluation_guard import guarded
from meshnode.integrations.dspy_patches.requests import OBSERVER_SETTING
from meshnode.optimization.reflective import MINIBATCH, require_gepa, width_for_threads
from meshnode.optimization.reflective.contents import without_thinking
from meshnode.optimization.reflective.reflection_tasks import CUT_OFF
from meshnode.programs.tasks.observation import TaskObserver, TaskOptions

log = get_logger("meshnode.dspy")

Texts = dict[str, str]
Records = Mapping[str, Sequence[Mapping[str, Any]]]

_BuiltIn: Any = internals.built_in_proposer()


class MeshGEPA(dspy.GEPA):
    """A `dspy.GEPA` with several proposals in each step. An `instruction_proposer` is called from several threads.

    width: their number; by default, it follows from the budget, the threads and the search's progress.
    The thread count is `num_threads`, else `mesh_threads()`, else DSPy's. Strategies in `gepa_kwargs` take precedence.
    """

    def __init__(
        self,
        metric: Any,
        *,
        width: int | None = None,
        mesh_threads: Callable[[], int | None] = lambda: None,
        **options: Any,
    ) -> None:
        if width is not None and (not isinstance(width, int) or width < 1):
            raise InvalidInput(f"width is {width!r}; give the number of proposals in each step, 1 or more")
        require_gepa()
        super().__init__(metric, **options)
        self._width = width
        self._mesh_threads = mesh_threads

    def compile(self, student: Any, **options: Any) -> Any:
        """Return the best program; see `dspy.GEPA`."""
        from meshnode.optimization.reflective.wide_steps import BestNewChild, WideSampling  # needs a recent gepa

        own = self.custom_instruction_proposer
        [adapter] = hooks.use(table.GEPA_ADAPTER)
        stock = adapter(student, self.metric_fn, {}, reflection_lm=self.reflection_lm, custom_instruction_proposer=own)
        kind = _ConcurrentBuiltIn if own is None or isinstance(own, _BuiltIn) else _ConcurrentProposer
        num_threads = self.num_threads or self._mesh_threads()
        width = self._width or width_for_threads(num_threads or dspy.settings.num_threads)
        threads = ThreadPoolExecutor(width, thread_name_prefix="reflection")
        proposer = kind(partial(propose_whole, stock.propose_new_texts), dict(student.named_predictors()), threads)
        wide: Any = copy.copy(self)
        wide.custom_instruction_proposer = proposer
        wide.num_threads = num_threads
        minibatch = self.reflection_minibatch_size or MINIBATCH
        wide.gepa_kwargs = {
            "sampling_strategy": WideSampling(width, minibatch, lambda: wide.max_metric_calls, adapts=not self._width),
            "selection_strategy": BestNewChild(),
            **self.gepa_kwargs,
            "callbacks": [*(self.gepa_kwargs.get("callbacks") or ()), proposer, _FailureScoreCheck(self.failure_score)],
        }
        try:
            with guarded(student, self.metric_fn):
                best = dspy.GEPA.compile(wide, student, **options)
            if wide.max_metric_calls <= (size := len(options.get("valset") or options["trainset"])):
                log.warning(
                    f"GEPA made no reflection: scoring the program on {size} validation examples used up the budget of "
                    f"{wide.max_metric_calls} metric calls; raise it, or give a smaller valset"
                )
            return best
        finally:
            self.max_metric_calls = wide.max_metric_calls  # `compile` derives it from `auto`
            threads.shutdown(wait=False, cancel_futures=True)


def propose_whole(propose: Callable[..., Texts], candidate: Texts, records: Records, names: list[str]) -> Texts:
    """Call a proposer, and return nothing if a response was cut off. DSPy would repair or accept its beginning."""
    observer = TaskObserver(TaskOptions())
    with dspy.context(**{OBSERVER_SETTING: observer}):
        texts = {name: without_thinking(text) for name, text in propose(candidate, records, names).items()}
    if observer.truncated or None in texts.values():
        log.warning(f"a reflection is discarded: {CUT_OFF}")
        return {}
    return {name: text for name, text in texts.items() if text}


class _FailureScoreCheck:
    """A GEPA callback that warns, once, if a crash would outrank a real score."""

    def __init__(self, failure_score: float) -> None:
        self._failure_score = failure_score
        self._has_warned = False

    def on_valset_evaluated(self, event: Mapping[str, Any]) -> None:
        lowest = min(event["scores_by_val_id"].values(), default=self._failure_score)
        if lowest < self._failure_score and not self._has_warned:
            self._has_warned = True
            log.warning(
                f"the metric gave {lowest:g}, but a crash scores {self._failure_score:g} and would win; pass a "
                "failure_score below every real score"
            )


class _ConcurrentProposer:
    """An instruction proposer and GEPA callback that starts each reflection when GEPA announces it.

    GEPA announces all proposals of a step, and then requests them in turn. If one fails, it requests all again.
    """

    def __init__(self, propose: Callable[..., Texts], predictors: Collection[str], threads: ThreadPoolExecutor) -> None:
        self._propose = propose
        self._predictors = predictors
        self._threads = threads
        self._started: dict[Hashable, Future[Texts]] = {}

    def on_iteration_start(self, _event: Mapping[str, Any]) -> None:
        self._started.clear()

    def on_proposal_start(self, event: Mapping[str, Any]) -> None:
        if names := [name for name in event["components"] if name in self._predictors]:  # not the code of a dspy.Flex
            job = event["parent_candidate"], event["reflective_dataset"], names
            self._started[_identity(*job)] = self._threads.submit(contextvars.copy_context().run, self._propose, *job)

    def __call__(self, candidate: Texts, reflective_dataset: Records, components_to_update: list[str]) -> Texts:
        key = _identity(candidate, reflective_dataset, components_to_update)
        if key not in self._started:
            return self._propose(candidate, reflective_dataset, components_to_update)
        if self._started[key].exception() is not None:
            return self._started.pop(key).result()  # raises; GEPA's second request is a new attempt
        return self._started[key].result()


class _ConcurrentBuiltIn(_ConcurrentProposer, _BuiltIn):
    """The wrapper for DSPy's own proposer, which DSPy recognizes by its type and gives unconverted values."""


def _identity(candidate: Texts, records: Records, names: Sequence[str]) -> Hashable:
    """Identify a reflection by its objects. An event has copies of the records, but shares their values."""
    values = (value for name in names for record in records.get(name, ()) for value in record.values())
    return id(candidate), *names, *map(id, values)
