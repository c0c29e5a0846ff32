"""Simulates a full demo selection round in virtual time: candidates, commitments, reveals and the vote.

Each validator has a lagging replica of the production state machine. Faulty validators cheat in every phase. The
checks: each chosen demo's score is within the honest range, no two are near-duplicates, faulty validators stay within
their quotas, the result follows from the scores, and its proof verifies.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import msgspec

from consensus.bft.messages import digest_of
from consensus.bft.node import Decided, Simplex
from consensus.machines.rounds import Command, Commit, OpenRound, Proceed, Rounds, RoundState, Settle, Show, Submit
from consensus.machines.values import Refusal
from consensus.selection.agreement import Agreement, Rules, check_proof, conclude, read
from consensus.selection.candidates import Candidate, Merged, set_digest
from consensus.selection.choice import Weights, result_digest, share_of
from consensus.selection.scores import SALT_BYTES, SCALE, Commitment, Reveal
from consensus.selection.similarity import similarity, tokens_of
from tests.simulation.bft.world import World, sign_with

WORDS = ("red", "green", "blue", "sun", "moon", "star", "tree", "leaf", "sea", "sand")
#: Ways for a faulty validator to distort or withhold its scores.
STYLES = ("invert", "praise", "most", "least", "random", "copy", "switch", "withhold", "absent", "late")


@dataclass
class SelectionWorld(World):
    """A selection round. `log` is the final command log; `replicas` holds each validator's current state."""

    opening, showing = OpenRound, Show
    ruling = Rules

    log: list[Command] = field(default_factory=list)
    refused: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        super().__post_init__()
        self.rules = self.ruling("qa", self.rng.choice((1, 3, 5, 8)), Weights(diversity=self.rng.choice((0, 100, 900))))
        self.leader_copy = Rounds(self.keys.verify)
        self.round_id = f"round {self.seed}"
        self._append(self.opening(self.round_id, "mesh", dict(self.round.validators), self.rules))
        assert self.state.round == self.round
        self.styles = {liar: self.rng.choice(STYLES) for liar in self.liars}
        self._accepted: dict[bytes, bool] = {}
        self.honest_scores: dict[str, tuple[int, ...]] = {}
        self._hold()
        self.replicas = {name: Rounds(self.keys.verify) for name in self.honest}
        self._applied = dict.fromkeys(self.honest, 0)
        # Each replica starts at or after the first reveal and catches up later.
        first = next(position for position, command in enumerate(self.log) if isinstance(command, Show))
        for name in self.honest:
            self._catch_up(name, self.rng.randint(first, len(self.log)))
            self.clock.call_later(self.rng.uniform(0.05, self.good_from), partial(self._catch_up, name))

    @property
    def state(self) -> RoundState:
        return self._of(self.leader_copy)

    def _of(self, rounds: Rounds) -> RoundState:
        state = rounds.get(self.round_id)
        assert state is not None
        return state

    def _append(self, command: Command) -> bool:
        """Append a command unless the state machine rejects it; return whether it was accepted."""
        result, _ = self.leader_copy.apply(len(self.log) + 1, command)
        if isinstance(result, Refusal):
            self.refused.append(f"{type(command).__name__}: {result.rule}")
            return False
        self.log.append(command)
        return True

    def _catch_up(self, name: str, upto: int | None = None) -> None:
        for index in range(self._applied[name], len(self.log) if upto is None else upto):
            self.replicas[name].apply(index + 1, self.log[index])
            self._applied[name] = index + 1
        core, value = self.cores.get(name), self.value_of(name)
        if core is not None and value is not None:
            self._perform(name, core, core.offer(value))

    def round_name(self) -> str:
        """Return the name given to a round opened at log index 1."""
        return f"round {self.seed}@1"

    # The steps through the log.

    def _hold(self) -> None:
        order = list(self.round.order)
        for name in self.rng.sample(order, len(order)):
            if self.styles.get(name) != "absent":
                self._submit(name)
        self._append(Proceed(self.round_id, "candidates"))
        merged = self.state.merged
        truth = self._worth_of(merged)
        reveals: dict[str, Reveal] = {}
        for name in self.rng.sample(order, len(order)):
            if name in self.honest:
                scores = tuple(min(SCALE, max(0, score + self.rng.randint(-60_000, 60_000))) for score in truth)
                self.honest_scores[name] = scores
            else:
                scores = self._lied(name, truth)
            reveals[name] = self._reveal(name, scores)
            if self.styles.get(name) not in ("absent", "late"):
                self._append(self._commit(reveals[name]))
        self._append(Proceed(self.round_id, "commitments"))
        for name in self.rng.sample(order, len(order)):
            self._show(name, reveals)

    def _worth_of(self, merged: tuple[Merged, ...]) -> list[int]:
        """Draw true scores.

        Near-duplicates score equally and faulty validators' demos often score high, to exercise deduplication and
        quotas.
        """
        liars_best = self.rng.choice((0, SCALE * 8 // 10))
        worth: dict[str, int] = {}
        return [
            worth.setdefault(
                one.demo.decode().replace("!", ""), self.rng.randint(liars_best if b"liar" in one.demo else 0, SCALE)
            )
            for one in merged
        ]

    def _submit(self, name: str) -> None:
        texts = [" ".join(self.rng.sample(WORDS, 4)) for _ in range(2)]
        texts.append(texts[0] + "!")  # near-duplicates within and across validators
        texts.append("what all say" + "!" * self.round.order.index(name))
        if name in self.liars:
            texts.append(" ".join(f"liar{number}" for number in range(40)))
            texts += [f"liar {name} {number}" for number in range(self.rng.choice((0, 6)))]
            stolen = [one for one in self.state.candidates if one.node_id != name][:1]
            self._append(self._signed(Submit(self.round_id, name, tuple(stolen))))  # or nothing, if it is the first
        demos = [msgspec.json.encode({"q": text, "a": "x"}) for text in texts]
        candidates = []
        for demo in dict.fromkeys(demos):
            bare = Candidate(demo, msgspec.json.encode([{"by": name}]), name)
            secret = self.keys.secrets[name]
            signature = sign_with(secret, bare.signed_bytes(self.round))
            candidates.append(msgspec.structs.replace(bare, signature=signature))
        self._append(self._signed(Submit(self.round_id, name, tuple(candidates))))

    def _signed(self, whole: Submit) -> Submit:
        secret = self.keys.secrets[whole.node_id]
        return msgspec.structs.replace(whole, signature=sign_with(secret, whole.signed_bytes(self.round)))

    def _reveal(self, name: str, scores: tuple[int, ...], signer: str | None = None) -> Reveal:
        salt = hashlib.sha256(f"{name} {self.seed}".encode()).digest()[:SALT_BYTES]
        bare = Reveal(name, set_digest(self.state.merged), scores, salt)
        secret = self.keys.secrets[signer or name]
        return msgspec.structs.replace(bare, signature=sign_with(secret, bare.signed_bytes(self.round)))

    def _commit(self, reveal: Reveal, promised: bytes | None = None) -> Commit:
        bare = Commitment(reveal.node_id, promised or reveal.commitment_hash(self.round))
        secret = self.keys.secrets[reveal.node_id]
        return Commit(
            self.round_id,
            msgspec.structs.replace(bare, signature=sign_with(secret, bare.signed_bytes(self.round))),
        )

    def _lied(self, liar: str, truth: list[int]) -> tuple[int, ...]:
        match self.styles[liar]:
            case "invert":
                return tuple(SCALE - score for score in truth)
            case "praise":
                return tuple(SCALE if liar in one.proposers else 0 for one in self.state.merged)
            case "most" | "late":
                return (SCALE,) * len(truth)
            case "least" | "copy":
                return (0,) * len(truth)
        return tuple(self.rng.randint(0, SCALE) for _ in truth)

    def _show(self, name: str, reveals: dict[str, Reveal]) -> None:
        match self.styles.get(name):
            case "absent" | "withhold":
                return
            case "switch":  # reveal scores that differ from the commitment
                self._append(self.showing(self.round_id, self._reveal(name, (SCALE,) * len(self.state.merged))))
            case "copy":  # copy another validator's scores and salt
                known = next(iter(self.state.reveals), None)
                if known is not None:
                    self._append(self.showing(self.round_id, msgspec.structs.replace(known, node_id=name)))
            case "late":
                self._append(self._commit(reveals[name]))
        self._append(self.showing(self.round_id, reveals[name]))

    # The vote.

    def value_of(self, name: str) -> bytes | None:
        """Compute the value from the scores in this validator's replica."""
        state = self._of(self.replicas[name])
        if len(state.reveals) < self.round.quorum:
            return None
        return conclude(state.merged, state.reveals, state.round, self.rules)

    def accepts(self, name: str, value: bytes) -> bool:
        """Validate a value as a production validator does."""
        # Cacheable because all replicas are past the commitments. `judge_value` checks each one.
        if value not in self._accepted:
            replica = self.replicas.get(name, self.leader_copy)
            self._accepted[value] = self._of(replica).value_error(value, self.keys.verify) is None
        return self._accepted[value]

    def _valid(self) -> bytes:
        """Build a valid value from a random subset of at least n - f reveals."""
        state = self.state
        size = self.rng.randint(min(self.round.quorum, len(state.reveals)), len(state.reveals))
        return conclude(state.merged, self.rng.sample(state.reveals, size), self.round, self.rules)

    def twin_value(self, liar: str, number: int) -> bytes | None:
        """Return a valid value, drawn separately for each twin."""
        del liar, number
        return self._valid()

    def usurped_value(self, liar: str, iteration: int) -> bytes:
        """Return a valid value or one of several invalid ones."""
        del iteration
        value = self._valid()
        honest = read(value, self.state.format)
        reveals = list(honest.reveals)
        match self.rng.randrange(6):
            case 0:
                return value
            case 1:  # wrong result digest
                return _encoded(honest, result_digest=digest_of(b"my friends"))
            case 2:  # forged scores of honest validators
                forged = [
                    self._reveal(one.node_id, (SCALE,) * len(one.scores), signer=liar)
                    if one.node_id in self.honest
                    else one
                    for one in reveals
                ]
                return conclude(self.state.merged, forged, self.round, self.rules)
            case 3:  # too few to outvote a liar
                few = reveals[: self.round.quorum - 1]
                return _encoded(honest, reveals=tuple(few))
            case 4:  # duplicate reveal
                return _encoded(honest, reveals=(*reveals[:1], *reveals))
        lenient = Rules(self.rules.purpose, self.rules.k + 1, self.rules.weights)
        return conclude(self.state.merged, reveals, self.round, lenient)

    # Checks.

    def judge_scores(self, chosen, positions) -> list[str]:
        given = ([scores[position] for scores in self.honest_scores.values()] for position in positions)
        return [
            f"a score of {one.quality} lies outside what honest validators gave: {honest}"
            for one, honest in zip(chosen, given, strict=True)
            if not min(honest) <= one.quality <= max(honest)
        ]

    def judge_value(self, value: bytes) -> list[str]:
        """Return the guarantees that a decided value violates."""
        agreement = read(value, self.state.format)
        merged = self.state.merged
        position_of = {one.digest: positions for positions, one in enumerate(merged)}
        wrong = []
        try:
            decided = next(one for one in self.outcomes.values() if isinstance(one, Decided) and one.value == value)
            for rounds in (self.leader_copy, *self.replicas.values()):
                result, _ = rounds.apply(10**6, Settle(self.round_id, value, decided.certificate))
                if isinstance(result, Refusal):
                    return [f"the log refuses what was decided: {result}"]
            proof = self.state.proof()
            assert proof is not None
            chosen = check_proof(proof, self.keys.verify)
        except ValueError as error:
            return [f"the proof is invalid: {error}"]
        wrong += self.judge_scores(chosen, tuple(position_of[one.digest] for one in chosen))
        counted = [tokens_of(one.demo) for one in chosen]
        for position, tokens in enumerate(counted):
            if any(similarity(tokens, other) >= self.rules.weights.near_duplicate for other in counted[:position]):
                wrong.append("near-duplicates were both chosen")
        shares = share_of(self.rules.k, len({node for one in merged for node in one.proposers}), self.round.f)
        if sum(set(one.proposers) <= set(self.liars) for one in chosen) > len(self.liars) * shares:
            wrong.append("liars brought in more than their shares")
        promised = {one.node_id: one.hash for one in self.state.commitments}
        if any(one.commitment_hash(self.round) != promised.get(one.node_id) for one in agreement.reveals):
            wrong.append("scores count that nobody had committed to")
        if result_digest(chosen) != agreement.result_digest or len(chosen) > self.rules.k:
            wrong.append("the result does not follow from the scores")
        return wrong


def _encoded(agreement: Agreement, **changes: object) -> bytes:
    return msgspec.msgpack.encode(msgspec.structs.replace(agreement, **changes))


def run_selection(seed: int, make: Callable[..., Simplex] = Simplex, kind=SelectionWorld) -> SelectionWorld:
    """Run and check one seed; `violations` is empty on success."""
    world = kind(seed, make)
    world.run()
    return world
