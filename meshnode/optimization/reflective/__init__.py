"""The `gepa` strategy, which runs the `gepa` library (Agrawal et al. 2025) to write instructions from feedback.

    strategy           presents GEPA's loop as a strategy that proposes and learns
    adapter            runs that loop in a thread, and turns its calls into requests
    side_runs          the minibatches and reflections between trials, stored as rows of the run
    reflection_tasks   sends one reflection to its model
    proposers          its prompt, from DSPy or the library, and the parser of its response
    contents           pictures in a reflection's prompt, and thinking in its response
    instructions       reads a DSPy program's instructions from a worker
    wide_steps         several proposals in each step, of which one is validated; `mesh.GEPA` uses it too

GEPA's own checkpoint is a pickle, and is not used. As in a job, a resumed run starts GEPA again with the same seed, and
stored rows answer its requests.
"""

from importlib import import_module
from typing import Any

from meshnode.errors import ConfigError

Messages = list[dict[str, Any]]

INSTRUCTIONS_HERE, RECORDS_HERE = "<meshnode instructions>", "<meshnode records>"  # in the template of DSPy's prompt
WIDTH = 12  # proposals in each step
MINIBATCH = 3  # examples for each reflection; GEPA's default


def width_for_threads(threads: int) -> int:
    """Return the widest step that so many threads run in a few waves."""
    return max(2, min(WIDTH, threads // 2))


def require_gepa() -> None:
    """Import `gepa`, which takes a while. Raises ConfigError on Python 3.15, or if an older DSPy holds it back."""
    try:
        import_module(f"{__name__}.adapter")
    except ImportError:
        raise ConfigError(
            "reflection needs gepa 0.1.4 or later, which Python 3.15 lacks; "
            "pip install -U 'gepa<0.2' dspy with Python 3.14, or search without it"
        ) from None
