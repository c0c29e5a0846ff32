"""Persists a validator's open rounds and everything it signed in them.

    ROUND.signed   a line each: ["ballot", …], ["submission", …], ["ranking" or "reveal", …]; synced before sending
    ROUND.task     the round to resume after a restart; deleted when it ends

A restarted node replays these, so it never equivocates and reveals exactly the scores it committed to. The last
RETAINED_ROUNDS files are retained. Older rounds have left the log, and reusing their id starts a separate vote (see
`consensus.machines.rounds`).
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from consensus.bft.messages import Certificate
from consensus.bft.node import Persist
from consensus.machines.rounds import Submit
from consensus.selection.ranking import Ranking
from consensus.selection.scores import Reveal
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.host.atomic_files import sync_file, sync_folder, write_atomic
from meshnode.core.host.private_files import private_opener
from meshnode.optimization.demos.round_spec import RoundSpec

RETAINED_ROUNDS = 32
_ROUND_ID = re.compile(r"[0-9a-f]{32}")


class _Ballot(msgspec.Struct, array_like=True, frozen=True):
    """A stored `Persist` with a hex digest. Earlier versions stored no certificate."""

    iteration: int
    phase: int
    digest: str
    voted_for: bytes
    certificate: Certificate | None = None


class _Saved(msgspec.Struct, frozen=True):
    task: RoundSpec
    until_s: float  # Unix time


@dataclass
class SignedMessages:
    """The signed messages recovered for a round."""

    ballots: list[Persist] = field(default_factory=list)
    submission: Submit | None = None
    reveal: Reveal | None = None


_line_decoder = msgspec.json.Decoder(tuple[str, msgspec.Raw])
_ballot_decoder = msgspec.json.Decoder(_Ballot)
_submission_decoder = msgspec.json.Decoder(Submit)
_reveal_decoder = msgspec.json.Decoder(Reveal)


class SignedMessageLog:
    """The write-ahead log of this node's signed messages in one round. Without a path, nothing is persisted."""

    def __init__(self, path: Path | None) -> None:
        self._path = path

    def read(self) -> SignedMessages:
        """Read all records. A torn last line was never sent, so it is truncated."""
        found = SignedMessages()
        if self._path is None or not self._path.exists():
            return found
        data = self._path.read_bytes()
        whole = data[: data.rfind(b"\n") + 1]
        if len(whole) < len(data):
            os.truncate(self._path, len(whole))
        for line in whole.splitlines():
            kind, value = _line_decoder.decode(line)
            match kind:
                case "ballot":
                    one = _ballot_decoder.decode(value)
                    digest = bytes.fromhex(one.digest)
                    found.ballots.append(Persist(one.iteration, one.phase, digest, one.voted_for, one.certificate))
                case "submission":
                    found.submission = _submission_decoder.decode(value)
                case "reveal":
                    found.reveal = _reveal_decoder.decode(value)
                case "ranking":
                    found.reveal = msgspec.json.decode(value, type=Ranking)
        return found

    def add(self, signed: Persist | Submit | Reveal) -> None:
        """Append and fsync a message (blocking). On OSError, the message must not be sent."""
        if self._path is None:
            return
        match signed:
            case Persist():
                digest = signed.value_digest.hex()
                ballot = _Ballot(signed.iteration, signed.phase, digest, signed.value, signed.certificate)
                line: object = ("ballot", ballot)
            case Submit():
                line = ("submission", signed)
            case Reveal():
                line = ("ranking" if isinstance(signed, Ranking) else "reveal", signed)
        _append(self._path, msgspec.json.encode(line) + b"\n")


class RoundJournal:
    """Persists this node's open rounds under `folder`. Without a folder, nothing survives a restart."""

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder

    def signed_log(self, round_id: str) -> SignedMessageLog:
        """Return a round's log of signed messages."""
        return SignedMessageLog(None if self._folder is None else self._folder / f"{round_id}.signed")

    def begin(self, task: RoundSpec) -> None:
        """Record participation in a round and prune old rounds."""
        if self._folder is None:
            return
        saved = _Saved(task, time.time() + task.deadline_s)
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(self._folder / f"{task.round_id}.task", msgspec.msgpack.encode(saved), durable=False)
        oldest_first = sorted(_round_files(self._folder, ".signed"), key=lambda path: path.stat().st_mtime)
        for old in oldest_first[:-RETAINED_ROUNDS]:
            if not old.with_suffix(".task").exists():
                old.unlink(missing_ok=True)

    def end(self, round_id: str) -> None:
        """Mark a round as finished on this node."""
        if self._folder is not None:
            (self._folder / f"{round_id}.task").unlink(missing_ok=True)

    def unfinished(self) -> list[RoundSpec]:
        """Return the rounds that a restart interrupted, each with its remaining time."""
        if self._folder is None:
            return []
        found: list[RoundSpec] = []
        for path in _round_files(self._folder, ".task"):
            # A torn file means that the round never started.
            with contextlib.suppress(OSError, *UNDECODABLE):
                saved = msgspec.msgpack.decode(path.read_bytes(), type=_Saved)
                left_s = min(saved.until_s - time.time(), saved.task.deadline_s)  # clocks jump
                if left_s > 0 and path.stem == saved.task.round_id:
                    found.append(msgspec.structs.replace(saved.task, deadline_s=left_s))
                    continue
            path.unlink(missing_ok=True)
        return found


def _round_files(folder: Path, suffix: str) -> list[Path]:
    """Return the files named after a round id. The data directory may be a project with its own `demos` folder."""
    return sorted(path for path in folder.glob(f"*{suffix}") if _ROUND_ID.fullmatch(path.stem))


def _append(path: Path, line: bytes) -> None:
    is_new = not path.exists()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with open(path, "ab", opener=private_opener) as file:
        file.write(line)
        file.flush()
        sync_file(file.fileno())
    if is_new:  # the directory entry must be durable too
        sync_folder(path.parent)
