"""The result of demo selection, and verification of its proof."""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from consensus.bft.quorum import Round
from consensus.selection.agreement import Proof, check_proof, read
from consensus.selection.candidates import fields_of
from consensus.selection.choice import Chosen, result_digest
from consensus.selection.scores import SCALE
from meshnode.core.node_identity import node_id_of, verify
from meshnode.errors import InvalidInput
from meshnode.evaluation.results import Spent
from meshnode.optimization.demos.trace import steps_of
from meshnode.optimization.results import HeldOut
from meshnode.programs.prompt_format import COMPACT, MARKER, in_format

NOT_AGREED = "NOT AGREED BY THE MESH; one node selected these demos, because {}"
ALL_ZERO = (
    "every run scored 0, so this result means nothing; give more examples. If that does not help, does {program!r} "
    "receive its state, which holds the demos, through load_state(state) or an argument `state`? If so, check its "
    "output: meshnode eval {program} DATA --metric {metric}"
)


class TriedSize(msgspec.Struct, frozen=True, kw_only=True):
    """A number of demos that the search has scored.

    Attributes:
        score: 100 times the metric's mean on so many `examples`. That of the chosen size is optimistic.
        prompt_tokens: of one call of the program, over all its requests.
        usd_per_1000: the model cost of 1,000 calls. Both leave out the metric's requests, and are None if unknown, as
            they are when a cache has served every run.
        failed: the examples on which the program failed.
        error: why, if it failed on all of them.
        prompt: the format, "compact" or "default"; None if the program has kept its own.
    """

    demos: int
    score: float
    examples: int
    prompt_tokens: int | None = None
    usd_per_1000: float | None = None
    failed: int = 0
    error: str = ""
    prompt: str | None = None


class Selection(msgspec.Struct, frozen=True, kw_only=True):
    """The selected demos, in the order in which they were scored. With `k="auto"`, there may be none.

    The proof does not cover `warnings` and the attributes after it.

    Attributes:
        scores: for each demo, the mean score of the sequence, on the metric's scale. It is optimistic; see `held_out`.
        traces: for each demo the steps of the run it came from, none for a plain example (see
            `meshnode.optimization.demos.trace`).
        proposers: for each demo the nodes that proposed it.
        digest: hex; equal on all nodes for one round.
        decided: "mesh", or "local" if this node chose alone. `reason` then says why, and `proof` is None.
        tolerated: the number of lying validators that the scores were checked against. None for a local selection.
        fault_tolerance: "byzantine-tolerant" if that is at least one, or else "crash-tolerant": all must be honest.
        prompt: the format in which the demos were scored, "compact" or "default"; None if the program has kept its own.
        warnings: all of the run's warnings.
        warning: those that arose during the search and its test, such as a short deadline, in one string.
        held_out: the scores of the demos and of the base on examples that the search never saw; None if there were too
            few.
        has_base: the base was given, or has demos. Otherwise it is the program without any.
        kept_base: that base is clearly better. `state` and `dspy_state` are then the base's, and `demos` were rejected.
        run: the id of the stored run.
        spent: on models; None without a request, or if a session or job paid.
        dspy_state: a DSPy program's `state`, in the form for its `load_state`; None if only `meshnode.dspy.load` can
            restore it.
        hosts: the proposers' names, by node id.
        base: the state to which the demos were added.
        inputs: the fields that the program takes.
        sizes: each number of demos that was tried, the largest first.
        examples: the size of the scoring set.
        train: that of the source of demos.
    """

    demos: list[dict[str, Any]]
    scores: list[float]
    digest: str
    decided: Literal["mesh", "local"]
    reason: str = ""
    round_id: str = ""
    proof: Proof | None = None
    traces: list[list[dict[str, Any]]] = []
    proposers: list[tuple[str, ...]] = []
    fault_tolerance: Literal["byzantine-tolerant", "crash-tolerant"] | None = None
    warning: str = ""
    held_out: HeldOut | None = None
    run: str | None = None
    spent: Spent | None = None
    dspy_state: dict[str, Any] | None = None
    hosts: dict[str, str] = {}
    base: dict[str, Any] = {}
    inputs: list[str] = []
    tolerated: int | None = None
    sizes: list[TriedSize] = []
    warnings: list[str] = []
    has_base: bool = False
    kept_base: bool = False
    examples: int = 0
    train: int = 0
    prompt: str | None = None

    @property
    def state(self) -> dict[str, Any]:
        """The state to use: the base with the selected demos, or the unchanged base if that is clearly better."""
        return dict(self.base) if self.kept_base else in_format({**self.base, "demos": self.demos}, self.prompt)

    @property
    def score(self) -> float:
        """100 times the mean score on the scoring set, as in the results of other runs."""
        if self.scores:
            return 100 * self.scores[0]
        return next((one.score for one in self.sizes if not one.demos and one.prompt == self.prompt), 0.0)


def of_proof(proof: Proof) -> Selection:
    """Verify a proof and return its selection. Raises InvalidInput if verification fails."""
    for node_id, key in proof.validators.items():
        if node_id_of(key) != node_id:
            raise InvalidInput(f"the key given for {node_id} does not match that node id")
    try:
        chosen = check_proof(proof, verify)
    except ValueError as error:
        raise InvalidInput(f"the proof is invalid: {error}") from None
    liars = read(proof.value, proof.format).rules.tolerated(Round(proof.mesh_id, proof.round_id, proof.validators))
    return selection_of(
        chosen,
        decided="mesh",
        round_id=proof.round_id.partition("@")[0],
        proof=proof,
        fault_tolerance="byzantine-tolerant" if liars else "crash-tolerant",
        tolerated=liars,
    )


def selection_of(chosen: tuple[Chosen, ...], **how: Any) -> Selection:
    """Build a `Selection` from the chosen candidates; `how` supplies the remaining fields."""
    demos = [one for one in chosen if fields_of(one.demo) != MARKER]
    return Selection(
        demos=[fields_of(one.demo) for one in demos],
        scores=[one.quality / SCALE for one in demos],
        digest=result_digest(chosen).hex(),
        traces=[steps_of(one.trace) for one in demos],
        proposers=[one.proposers for one in demos],
        prompt=COMPACT if len(demos) < len(chosen) else None,
        **how,
    )
