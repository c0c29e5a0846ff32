"""The only module of this package that accesses private DSPy and LiteLLM APIs; see also `dspy_hooks`.

Any release may rename them, so each feature looks up its names when it starts:

    [load] = internals.use(internals.SHARED_CACHE)

If one is missing, only that feature is disabled, with an error or warning that names both versions.
"""

from __future__ import annotations

import importlib
import threading
from dataclasses import dataclass
from typing import Any

import dspy

import meshnode
from meshnode.core.logs import get_logger
from meshnode.errors import Missing
from meshnode.integrations.dspy_hooks import EXECUTION

log = get_logger("meshnode.dspy")


@dataclass(frozen=True)
class Feature:
    """A feature and the private names it needs, each as "module:attribute.attribute"."""

    what: str
    names: tuple[str, ...]


SHARED_CACHE = Feature(
    "the shared response cache",
    (
        "dspy.clients.call_result:CallResult.load",
        "dspy.clients.call_result:CACHE_FORMAT",
        "dspy.clients._litellm:get_litellm",
    ),
)
USAGE = Feature("token usage reporting", ("dspy.utils.usage_tracker:UsageTracker",))
AHEAD = Feature(
    "concurrent bootstrapping in mesh.BootstrapFewShot",
    ("dspy:BootstrapFewShot._bootstrap", "dspy:BootstrapFewShot._bootstrap_one_example"),
)
FEATURES = (SHARED_CACHE, USAGE, AHEAD)
# Without these, DSPy itself cannot call a model or a callback.
CALLBACKS = Feature("callbacks on remote programs", ("dspy.utils.callback:ACTIVE_CALL_ID", "dspy._vendor.lm15:serde"))
METERING = Feature("metering of ordinary models", (f"{EXECUTION}:_attempt", f"{EXECUTION}:_aattempt"))
GEPA_PROMPT = Feature("DSPy's prompt for reflections", ("dspy.adapters.base:prompt_to_openai_messages",))
GEPA_ADAPTER = Feature("mesh.GEPA", ("dspy.teleprompt.gepa.gepa_utils:DspyAdapter",))


def use(feature: Feature) -> list[Any]:
    """Resolve a feature's names, in order. Raises Missing."""
    return [_find(feature, name) for name in feature.names]


def works(feature: Feature) -> bool:
    """Return whether a feature is available, warning once if it is not."""
    try:
        use(feature)
    except Missing as error:
        with _lock:
            new = feature not in _warned
            _warned.add(feature)
        if new:
            log.warning(str(error))
        return False
    return True


def _find(feature: Feature, name: str) -> Any:
    module, _, path = name.partition(":")
    try:
        found: Any = importlib.import_module(module)
        for part in path.split("."):
            found = getattr(found, part)
    except (ImportError, AttributeError):
        raise Missing(
            f"{feature.what} needs {name.replace(':', '.')}, which DSPy {dspy.__version__} lacks; "
            f"meshnode {meshnode.__version__} supports DSPy 3.4 and 3.5: install one of these, or a "
            "newer meshnode"
        ) from None
    return found


_lock = threading.Lock()
_warned: set[Feature] = set()


class _NoUsage:
    """A no-op fallback for DSPy's usage tracker."""

    def __init__(self) -> None:
        self.usage_data: dict[str, list[dict[str, Any]]] = {}

    def add_usage(self, lm: str, usage_entry: dict[str, Any]) -> None:
        pass


#: DSPy's class that keeps the usage of a run's calls.
UsageTracker: Any = use(USAGE)[0] if works(USAGE) else _NoUsage


def registered_callbacks() -> tuple[Any, ...]:
    """Return the process-wide callbacks of `dspy.utils.register_callback`, which DSPy 3.4 lacks."""
    return getattr(importlib.import_module("dspy.utils.callback"), "_REGISTERED_CALLBACKS", ())


def built_in_proposer() -> Any:
    """Return the class of GEPA's default instruction proposer, or `object` in DSPy 3.4, which has none."""
    return getattr(importlib.import_module("dspy.teleprompt.gepa.instruction_proposal"), "InstructionProposer", object)


def lm_caches(lm: Any) -> frozenset[str]:
    """Return the attributes in which DSPy caches a model's route, capabilities and connections."""
    is_dspys = type(lm).__module__.startswith("dspy.")
    return frozenset(name for name in vars(lm) if is_dspys and name.startswith("_") and not name.endswith("_spec"))


def mark_compiled(program: Any) -> None:
    """Mark a program as compiled, so that optimizers keep its demos when it is a submodule or teacher."""
    program._compiled = True
