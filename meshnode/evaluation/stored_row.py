"""The storage format of a row: its inputs, outputs and cost.

The outcome is a MessagePack array to which fields are only appended. Fields missing from older releases get defaults,
and extra fields from newer ones are ignored.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from channels.text import readable
from meshnode.account import Account
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.serialization import pack, unpack
from meshnode.errors import MeshError
from meshnode.evaluation.forward_rows import read_forward
from meshnode.evaluation.results import Row
from meshnode.evaluation.scheduler.messages import TaskError
from meshnode.evaluation.store.runs import Finished
from meshnode.programs.tasks.observation import Fact

ANSWER = "answer"  # the field that built-in metrics compare


class RowMetadata(msgspec.Struct, array_like=True, frozen=True, kw_only=True):
    """A row's metadata.

    example: the packed example. seconds: time in the program and metric. at: Unix time of completion. account: its
    model usage and steps. The other fields are those of `Row`.
    """

    example: bytes = b""
    seconds: float = 0.0
    at: float = 0.0
    account: Account | None = None
    scores: dict[str, float] = {}
    feedback: str = ""
    failed_metrics: tuple[str, ...] = ()
    truncated: bool = False
    facts: tuple[Fact, ...] | None = None


class _Outcome(msgspec.Struct, array_like=True, frozen=True):
    prediction: bytes
    node: str
    error: TaskError | None = None
    details: RowMetadata = RowMetadata()


class StoredRow(msgspec.Struct, frozen=True, kw_only=True):
    """A fully decoded stored row. `example` is None if it was not stored, as in the first release."""

    index: int
    score: float
    example: Any = None
    prediction: Any = None
    error: TaskError | None = None
    node: str = ""
    seconds: float = 0.0
    at: float = 0.0
    account: Account | None = None
    scores: dict[str, float] = {}
    feedback: str = ""
    truncated: bool = False


_NO_PREDICTION = pack(None)
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Outcome).decode


def to_finished(row: Row, digest: bytes, first: int, details: RowMetadata) -> Finished:
    """Encode a row for the store. `first` is this evaluation's index offset within the run."""
    details = replace(_with_scores(details, row), truncated=row.truncated, facts=row.facts)
    outcome = _Outcome(pack(row.prediction), row.node, row.error, details)
    return Finished(first + row.index, digest, row.score, row.error is not None, _encode(outcome))


def to_row(finished: Finished, first: int, *, with_prediction: bool = True) -> Row:
    """Decode only the result, for resuming."""
    outcome = _decode(finished.outcome)
    details = outcome.details
    return Row(
        finished.index - first,
        finished.score,
        unpack(outcome.prediction) if with_prediction else None,
        outcome.error,
        outcome.node,
        details.seconds,
        scores=details.scores,
        feedback=details.feedback,
        failed_metrics=details.failed_metrics,
        truncated=details.truncated,
        uses=() if details.account is None else details.account.uses,
        facts=details.facts,
    )


def packed_values(finished: Finished) -> tuple[bytes, bytes | None]:
    """Return a row's packed example and prediction. The prediction is None if the program failed."""
    outcome = _decode(finished.outcome)
    return outcome.details.example, None if outcome.prediction == _NO_PREDICTION else outcome.prediction


def with_scores(finished: Finished, scored: Row) -> Finished:
    """Return a stored row with the scores, feedback and error of `scored`."""
    outcome = _decode(finished.outcome)
    outcome = replace(outcome, error=scored.error, details=_with_scores(outcome.details, scored))
    return replace(finished, score=scored.score, failed=scored.error is not None, outcome=_encode(outcome))


def with_account(finished: Finished, account: Account) -> Finished:
    """Return a stored row with another account."""
    outcome = _decode(finished.outcome)
    return replace(finished, outcome=_encode(replace(outcome, details=replace(outcome.details, account=account))))


def _with_scores(details: RowMetadata, row: Row) -> RowMetadata:
    feedback = readable(row.feedback)
    return replace(details, scores=row.scores, feedback=feedback, failed_metrics=row.failed_metrics)


def to_stored_row(finished: Finished, first: int = 0) -> StoredRow:
    """Decode a whole row. Unreadable values become placeholders, so that other rows can still be shown."""
    try:
        outcome = _decode(finished.outcome)
    except UNDECODABLE:
        return _forward_row(finished, first)
    details = outcome.details
    return StoredRow(
        index=finished.index - first,
        score=finished.score,
        example=_read(details.example),
        prediction=_read(outcome.prediction),
        error=outcome.error,
        node=outcome.node,
        seconds=details.seconds,
        at=details.at,
        account=details.account,
        scores=details.scores,
        feedback=details.feedback,
        truncated=details.truncated,
    )


def account_of(finished: Finished) -> Account | None:
    """Return a row's model usage and steps without decoding its values."""
    try:
        return _decode(finished.outcome).details.account
    except UNDECODABLE:
        return _forward_row(finished, 0).account


def _forward_row(finished: Finished, first: int) -> StoredRow:
    """Decode a row stored by a named DSPy run, or return a placeholder if that fails too."""
    index, score = finished.index - first, finished.score
    try:
        inputs, prediction, account = read_forward(finished.outcome)
    except (MeshError, AttributeError, LookupError, TypeError, ValueError):
        return StoredRow(index=index, score=score, prediction="<can't be read: unknown row format>")
    return StoredRow(index=index, score=score, example=inputs, prediction=prediction, account=account)


def _read(packed: bytes) -> Any:
    if not packed:
        return None
    try:
        return unpack(packed)
    except MeshError as error:
        return f"<can't be read: {error}>"


def split(example: Any, prediction: Any, predicted: Collection[str] = (ANSWER,)) -> tuple[Any, Any, Any]:
    """Split a row into (inputs, expected, actual) for display.

    Expected fields are those in both the example and the prediction; if there are none, everything is input.
    predicted: the fields that other rows predicted, used when this row failed.
    """
    if prediction is None and isinstance(example, Mapping):
        expected = {name: value for name, value in example.items() if name in predicted}
        inputs = {name: value for name, value in example.items() if name not in expected}
        return (inputs, expected, None) if inputs and expected else (example, None, None)
    if not isinstance(example, Mapping) or not isinstance(prediction, Mapping):
        return example, None, prediction
    expected = {name: value for name, value in example.items() if name in prediction}
    if not expected:
        return example, None, prediction
    inputs = {name: value for name, value in example.items() if name not in expected}
    return inputs, expected, {name: prediction[name] for name in expected}
