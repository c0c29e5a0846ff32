"""One validator's part in a round of demo selection: propose, score, commit, reveal, vote.

    own slice of the training set -> program, metric -> candidates -> log
    all candidates -> search, with shared runs -> commitment -> log -> scores -> log
    log contents -> Simplex over the coordination channel -> certificate -> log

The log's state machine sets the phase and Simplex makes the decision. A step that times out continues with partial
results, so unresponsive peers cannot delay the deadline, and no step waits for a peer that is known to be dead. Signed
messages are persisted before sending, so a restarted validator can resume.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import secrets
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec
import structlog

from consensus.bft.messages import Certificate, Message
from consensus.bft.node import Effect, Persist, Send, Simplex, Timing
from consensus.bft.quorum import Round
from consensus.decode_errors import UNDECODABLE
from consensus.machines.rounds import (
    MAX_SUBMISSION_BYTES,
    Command,
    Commit,
    Phase,
    Proceed,
    RoundChange,
    RoundState,
    Settle,
    Show,
    Submit,
    candidates_each,
)
from consensus.selection.agreement import conclude, read
from consensus.selection.candidates import Candidate, Merged, set_digest
from consensus.selection.choice import Chooser
from consensus.selection.scores import SALT_BYTES, SCALE, Commitment, Reveal, qualities
from meshnode.core.node_identity import verify
from meshnode.errors import InvalidInput, MeshError
from meshnode.mesh import Mesh
from meshnode.optimization.demos.journal import SignedMessageLog, SignedMessages
from meshnode.optimization.demos.program_runner import CandidateRunner, Outcome
from meshnode.optimization.demos.progress import RoundPhase, RoundProgress
from meshnode.optimization.demos.round_spec import RoundSpec
from meshnode.optimization.demos.set_search import Run
from meshnode.optimization.demos.shared_scoring import SharedScoring
from meshnode.optimization.demos.vote_message import VoteMessage

TICK_S = 0.05
TIMING = Timing(timeout=20, growth=5, resend=6, deadline=1 << 30)  # the round's own deadline ends it
PROPOSE_S = 5.0  # bounds the wait for a failed leader
RETRY_S = 0.25
MEMBER_CHECK_S = 0.25
QUORUM_TIMEOUT_S = 15.0  # a node that was wrongly declared dead refutes that sooner
MAX_IN_FLIGHT = 64  # messages in flight per peer; more are dropped
INBOX = 4096  # queued votes; more are dropped and later resent
#: The fraction of the remaining time that each phase waits for unresponsive validators.
PHASE_TIMEOUT_FRACTION: dict[Phase, float] = {"candidates": 0.4, "commitments": 0.6, "reveals": 0.3}

log = structlog.get_logger("meshnode.demos")


_message_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(Message)


class _NothingScored(Exception):
    """No scoring run succeeded, so this validator has no scores to sign."""


class Validator:
    """Participates in one round until it is decided or loop time `end` is reached.

    Signed messages are persisted to, and recovered from, the given log. on_progress: the progress callback.
    has_lost_quorum: it left the round because too many validators died or left.
    quorum_timeout_s: how long they must be gone for that.
    """

    def __init__(
        self,
        mesh: Mesh,
        task: RoundSpec,
        sign: Callable[[bytes], bytes],
        signed_log: SignedMessageLog,
        *,
        on_progress: Callable[[RoundProgress], None] = lambda _: None,
        bench: CandidateRunner | None = None,
    ) -> None:
        self.mesh = mesh
        self.task = task
        self.bench = bench or CandidateRunner(mesh, task)
        self.sign = sign
        self.me = mesh.me.node_id
        self.end = asyncio.get_running_loop().time() + task.deadline_s
        self.has_lost_quorum = False
        self.quorum_timeout_s = QUORUM_TIMEOUT_S
        self._gone: set[str] = set()  # validators known to have died or left
        self._scoring: SharedScoring | None = None
        self._candidates_closed = asyncio.Event()
        self._signed_log = signed_log
        self._on_progress = on_progress
        self._core: Simplex | None = None
        self._scored = 0.0  # fraction of local scoring completed
        self._summary: tuple[RoundState, int, float | None] | None = None  # state, candidate count, best score
        self._inbox: asyncio.Queue[tuple[str, Message]] = asyncio.Queue(INBOX)
        self._changed = asyncio.Event()
        self._send_tasks: set[asyncio.Task[None]] = set()
        self._in_flight: Counter[str] = Counter()  # by peer

    @property
    def state(self) -> RoundState | None:
        """The round's state in the local replica."""
        return self.mesh.state.machine.rounds.get(self.task.round_id)

    def receive(self, peer: str, raw: bytes) -> None:
        """Queue an incoming vote message."""
        with contextlib.suppress(*UNDECODABLE, asyncio.QueueFull):
            self._inbox.put_nowait((peer, _message_decoder.decode(raw)))

    async def outcomes(self, runs: Sequence[Run]) -> list[Outcome]:
        """Make scoring runs for another validator. Raises InvalidInput."""
        await self._candidates_closed.wait()
        state = self.state
        if state is None or self._loop_time() >= self.end:
            raise InvalidInput("this node has left the round")
        merged = state.merged
        examples, positions = range(len(self.bench.scored)), range(len(merged))
        if not all(run.example in examples and all(one in positions for one in run.demos) for run in runs):
            raise InvalidInput("a run refers to an example or a candidate that the round does not have")
        return await self.bench.outcomes(merged, runs)

    async def run(self) -> None:
        """Run the round until it is decided or times out."""
        stop = self.mesh.state.listen(self._on_change)
        self.bench.advanced = self._on_run
        limit = asyncio.timeout_at(self.end)
        watching = asyncio.get_running_loop().create_task(self._watch_members(limit))
        try:
            async with limit:
                signed = await asyncio.to_thread(self._signed_log.read)
                await self._wait(lambda: self.state is not None, self.end)
                await self._through_the_log(signed)
                if not self._is_decided():
                    await self._vote(self._current_state(), signed)
        except TimeoutError:
            self._report_progress("too many validators are gone" if self.has_lost_quorum else "no decision in time")
        except _NothingScored:
            self._report_progress(f"nothing was scored: {self.bench.error or 'no run finished in time'}")
        except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
            # Never send a message that cannot be persisted and recovered.
            log.error("leaving the round: cannot persist signed messages", error=str(error))
            self._report_progress("cannot persist signed messages")
        else:
            self._report_progress("")
        finally:
            stop()
            self.end = self._loop_time()
            self._candidates_closed.set()
            self.bench.close()
            for task in (watching, *self._send_tasks):
                task.cancel()

    async def _watch_members(self, limit: asyncio.Timeout) -> None:
        """Track the validators that are gone, and end the round once the others are no quorum."""
        quorum_at = self._loop_time()
        while not limit.expired():
            if (state := self.state) is not None:
                known = {one.node_id: one.state for one in self.mesh.members() if one.node_id in state.validators}
                gone = (self._gone - known.keys()) | {one for one in known if known[one] in ("dead", "left")}
                if gone != self._gone:
                    self._gone = gone
                    self._changed.set()
                    if self._scoring is not None:
                        self._scoring.exclude(gone)
                if len(gone) <= state.round.f or state.phase == "decided":
                    quorum_at = self._loop_time()
                elif self._loop_time() - quorum_at >= self.quorum_timeout_s:
                    self.has_lost_quorum = True
                    limit.reschedule(self._loop_time())
                    return
            await asyncio.sleep(MEMBER_CHECK_S)

    # Phases recorded in the log.

    async def _through_the_log(self, signed: SignedMessages) -> None:
        state = self._current_state()
        if state.phase == "candidates" and self.me not in state.submitted:
            await self._submit(state, signed)
        await self._pass("candidates")
        self._candidates_closed.set()
        state = self._current_state()
        if state.phase == "commitments":
            await self._commit(state, signed)
        await self._pass("commitments")
        if signed.reveal is not None and not self._has_shown(self._current_state()):
            await self._propose(Show(self.task.round_id, signed.reveal), self._has_shown)
        await self._wait(self._is_decided, self._phase_deadline("reveals"), lambda: not self._awaited())

    def _awaited(self) -> set[str]:
        """Return the validators that have yet to contribute to this phase, and are not known to be gone."""
        state = self._current_state()
        committed = {one.node_id for one in state.commitments}
        if state.phase == "reveals":
            return committed - {one.node_id for one in state.reveals} - self._gone
        return state.validators.keys() - (state.submitted if state.phase == "candidates" else committed) - self._gone

    def _has_shown(self, state: RoundState) -> bool:
        return state.phase == "decided" or any(one.node_id == self.me for one in state.reveals)

    async def _submit(self, state: RoundState, signed: SignedMessages) -> None:
        if signed.submission is None:
            signed.submission = await self._candidates(state)
            await asyncio.to_thread(self._signed_log.add, signed.submission)
        await self._propose(signed.submission, lambda now: self.me in now.submitted or now.phase != "candidates")

    async def _candidates(self, state: RoundState) -> Submit:
        the_round, order = state.round, sorted(state.validators)
        mine = self.bench.source[order.index(self.me) :: len(order)] or self.bench.source
        until = self._phase_deadline("candidates")
        found = await self.bench.demos(mine, candidates_each(len(order)), until)
        bare = _within([Candidate(demo, trace, self.me) for demo, trace in found])
        own = tuple(msgspec.structs.replace(one, signature=self.sign(one.signed_bytes(the_round))) for one in bare)
        whole = Submit(self.task.round_id, self.me, own)
        return msgspec.structs.replace(whole, signature=self.sign(whole.signed_bytes(the_round)))

    async def _commit(self, state: RoundState, signed: SignedMessages) -> None:
        """Commit to the scores. The reveal is persisted first, because it cannot be reproduced."""
        the_round = state.round
        if signed.reveal is None:
            merged = state.merged
            scores = await self.score(merged, state.rules.k)
            if not self.bench.has_scored:
                raise _NothingScored
            reveal = Reveal(self.me, set_digest(merged), scores, secrets.token_bytes(SALT_BYTES))
            signed.reveal = msgspec.structs.replace(reveal, signature=self.sign(reveal.signed_bytes(the_round)))
            await asyncio.to_thread(self._signed_log.add, signed.reveal)
        promised = Commitment(self.me, signed.reveal.commitment_hash(the_round))
        promised = msgspec.structs.replace(promised, signature=self.sign(promised.signed_bytes(the_round)))
        await self._propose(
            Commit(self.task.round_id, promised),
            lambda now: any(one.node_id == self.me for one in now.commitments) or now.phase != "commitments",
        )

    async def score(self, merged: Sequence[Merged], k: int) -> tuple[int, ...]:
        """Score each candidate as one of k demos, from 0 to SCALE."""
        state = self._current_state()
        the_round = state.round
        self._scoring = SharedScoring(self.mesh, self.task.round_id, the_round, self.bench)
        self._scoring.exclude(self._gone)
        chooser = Chooser(merged, k, state.rules.weights, the_round.f)
        until = self._phase_deadline("commitments")
        return await self.bench.scores(merged, chooser, until, the_round.n, self._scoring.score)

    async def _pass(self, phase: Phase) -> None:
        """Wait for a phase to end. After its timeout, or if only dead validators are missing, propose to proceed."""
        until = self._phase_deadline(phase)
        while self._current_state().phase == phase:
            await self._wait(lambda: self._current_state().phase != phase, until, lambda: not self._awaited())
            if self._current_state().phase == phase:
                await self._propose(Proceed(self.task.round_id, phase))
                await self._wait(lambda: self._current_state().phase != phase, self._loop_time() + RETRY_S)

    async def _propose(self, command: Command, is_applied: Callable[[RoundState], bool] = lambda _: True) -> None:
        """Propose a command, retrying until it succeeds or `is_applied` finds it in the log."""
        while True:
            try:
                await self.mesh.state.propose(command, timeout_s=min(PROPOSE_S, max(0.1, self.end - self._loop_time())))
            except InvalidInput:
                return  # late or duplicate; n - f suffice
            except MeshError:  # no leader; the next one may or may not have the command
                if is_applied(self._current_state()):
                    return
                await self._wait(lambda: is_applied(self._current_state()), self._loop_time() + RETRY_S)
            else:
                return

    # The vote.

    async def _vote(self, state: RoundState, signed: SignedMessages) -> None:
        the_round = state.round
        value = _value_of(state)
        core = self._core = Simplex(
            the_round,
            self.me,
            value,
            sign=self.sign,
            verify=verify,
            validate=lambda given: self._current_state().value_error(given, verify) is None,
            timing=TIMING,
            signed=signed.ballots,
        )
        await self._perform(the_round, core.start())
        next_tick = self._loop_time() + TICK_S
        while core.decision is None and not self._is_decided():
            try:
                async with asyncio.timeout_at(next_tick):
                    sender, message = await self._inbox.get()
            except TimeoutError:
                next_tick = self._loop_time() + TICK_S
                await self._perform(the_round, core.tick())
            else:
                await self._perform(the_round, core.step(sender, message))
            if value is None and (value := _value_of(self._current_state())) is not None:
                await self._perform(the_round, core.offer(value))
            self._report_progress()
        while core.decision is not None and not self._is_decided():
            await self._propose(Settle(self.task.round_id, core.decision.value, core.decision.certificate))
            await self._wait(self._is_decided, self._loop_time() + RETRY_S)

    async def _perform(self, the_round: Round, effects: Iterable[Effect]) -> None:
        for effect in effects:
            match effect:
                case Persist():
                    await asyncio.to_thread(self._signed_log.add, effect)
                case Send():
                    for peer in [effect.to] if effect.to else [name for name in the_round.order if name != self.me]:
                        await self.send(peer, effect.message)

    async def send(self, peer: str, message: Message) -> None:
        """Send a vote message without waiting for an acknowledgment. Simplex resends lost ones."""
        if self._in_flight[peer] >= MAX_IN_FLIGHT:
            return
        self._in_flight[peer] += 1
        send_task = asyncio.get_running_loop().create_task(self._cast(peer, msgspec.msgpack.encode(message)))
        self._send_tasks.add(send_task)
        send_task.add_done_callback(self._send_tasks.discard)

    async def _cast(self, peer: str, raw: bytes) -> None:
        try:
            with contextlib.suppress(MeshError):
                await self.mesh.cast(peer, VoteMessage(self.task.round_id, raw))
        finally:
            self._in_flight[peer] -= 1

    # Progress reporting.

    def _on_change(self, changes: Sequence[Any]) -> None:
        if not changes or any(isinstance(one, RoundChange) and one.id == self.task.round_id for one in changes):
            self._changed.set()
            self._report_progress()

    def _on_run(self, fraction: float) -> None:
        self._scored = fraction
        self._report_progress()

    def _report_progress(self, over: str | None = None) -> None:
        """Report progress. `over` is set when this validator stops: the reason, or "" after a decision."""
        state = self.state
        progress = RoundProgress(
            round_id=self.task.round_id, program=self.task.program, phase="ended", reason=over or ""
        )
        if state is None:
            if over is not None:
                self._on_progress(progress)
            return
        candidates, best = self._summarize(state)
        phase: RoundPhase = "ended" if over else state.phase
        spoken, iteration = state.spoken, 0
        result, certificate = "", ""
        if state.certificate is not None:
            phase, spoken = "decided", len(state.certificate.signatures)
            result, certificate = read(state.value).result_digest.hex(), digest_of_certificate(state.certificate)
        elif self._core is not None and not over:
            phase = "vote"
            iteration, spoken = self._core.vote_progress()
        self._on_progress(
            msgspec.structs.replace(
                progress,
                phase=phase,
                spoken=spoken,
                validators=state.round.n,
                quorum=state.round.quorum,
                candidates=candidates,
                scored=int(self._scored * candidates),
                iteration=iteration,
                best=best,
                result=result,
                certificate=certificate,
                reason="" if certificate else progress.reason,
            )
        )

    def _summarize(self, state: RoundState) -> tuple[int, float | None]:
        """Return the candidate count and the best score revealed so far."""
        if self._summary is None or self._summary[0] is not state:
            vectors = {reveal.node_id: reveal.scores for reveal in state.reveals}
            quality = qualities(vectors, state.round.f) if len(vectors) > 2 * state.round.f else ()
            self._summary = state, len(state.merged), max(quality) / SCALE if quality else None
        return self._summary[1:]

    # Time.

    def _current_state(self) -> RoundState:
        state = self.state
        if state is None:
            raise TimeoutError  # the round was evicted by newer ones
        return state

    def _is_decided(self) -> bool:
        return self._current_state().phase == "decided"

    def _loop_time(self) -> float:
        return asyncio.get_running_loop().time()

    def _phase_deadline(self, phase: Phase) -> float:
        now = self._loop_time()
        return now + max(0.0, self.end - now) * PHASE_TIMEOUT_FRACTION[phase]

    async def _wait(
        self, condition: Callable[[], bool], until: float, other: Callable[[], bool] = lambda: False
    ) -> None:
        """Wait until either condition holds, or until loop time `until`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(until):
                while not condition() and not other():
                    self._changed.clear()
                    await self._changed.wait()


def _within(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Return the candidates that fit in one submission, preferring earlier ones."""
    taken: list[Candidate] = []
    left = MAX_SUBMISSION_BYTES
    for one in candidates:
        if one.size <= left:
            taken.append(one)
            left -= one.size
    return taken


def _value_of(state: RoundState) -> bytes | None:
    """Return the value to propose, or None until a quorum has revealed its scores."""
    if len(state.reveals) < state.round.quorum:
        return None
    return conclude(state.merged, state.reveals, state.round, state.rules)


def digest_of_certificate(certificate: Certificate) -> str:
    """Return a certificate's hex SHA-256 digest."""
    return hashlib.sha256(msgspec.msgpack.encode(certificate)).hexdigest()
