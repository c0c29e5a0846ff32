"""The audit log's rate limit."""

from __future__ import annotations

from structlog.testing import capture_logs

from meshnode.core.actor import Actor
from meshnode.core.audit import REJECTION_WINDOW_S, REJECTIONS_PER_WINDOW, RejectionLog


def test_rejections_from_many_clients_are_capped_and_counted() -> None:
    now = [0.0]
    rejections = RejectionLog(lambda: now[0])
    with capture_logs() as records:
        for client in range(REJECTIONS_PER_WINDOW + 7):
            rejections.record(Actor("anonymous", str(client)), "GET /", "wrong key")
        now[0] += REJECTION_WINDOW_S
        rejections.record(Actor("anonymous", "0"), "GET /", "wrong key")
    suppressed = [record.get("suppressed") for record in records if record["event"] == "audit"]
    assert suppressed == [None] * REJECTIONS_PER_WINDOW + [7]
