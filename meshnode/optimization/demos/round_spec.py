"""The round specification sent to validators, and the training set split."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

RUNS = 4096
MAX_HELD_OUT = 256
MAX_SCORED = 1024  # examples on which sets are scored
MAX_DEADLINE_S = 24 * 3600.0

#: State key: run the example as BootstrapFewShot does and return the demos from its trace.
BOOTSTRAP = "mesh.bootstrap"
#: Response key: {predictor: demo}, or None if the run scored too low.
BOOTSTRAPPED = "mesh.bootstrapped"
#: Response key for the run's steps: [{"predictor": name, "inputs": …, "outputs": …}].
TRACED = "mesh.traced"


class RoundSpec(msgspec.Struct, frozen=True):
    """The specification of a round.

    train: a packed list of examples.
    threshold: the minimum score for a run to become a demo; None accepts any truthy score, as DSPy does.
    state: the program's JSON state; empty for the default.
    labelled: the number of labeled examples a DSPy program sees while bootstrapping.
    runs: the maximum number of scoring runs per validator.
    """

    round_id: str
    program: str
    metric: str
    train: bytes
    deadline_s: float
    threshold: float | None = 0.5
    task_timeout_s: float = 30.0
    state: bytes = b""
    labelled: int = 16
    runs: int = RUNS


def held_out_count(examples: int) -> int:
    """Return how many of a training set's examples never become demos."""
    return max(1, min(MAX_HELD_OUT, examples // 4))


def split(examples: Sequence[Mapping[str, Any]], round_id: str) -> tuple[list[int], list[int]]:
    """Split example indices into (demo source, held out), identically on every node."""
    order = sorted(range(len(examples)), key=lambda i: hashlib.sha256(f"{round_id}/{i}".encode()).digest())
    held_out = order[: held_out_count(len(order))]
    return order[len(held_out) :] or held_out, held_out
