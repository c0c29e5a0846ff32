"""The congestion window of one node."""

from __future__ import annotations

from meshnode.evaluation.scheduler.node_capacity import NodeCapacity

SLOTS = QUEUE_LENGTH = 8


def test_a_window_inflated_by_a_slow_first_connection_fits_the_node_after_one_overload() -> None:
    node = NodeCapacity("box")
    node.see(SLOTS, 0, ready=True)
    for _ in range(20):
        node.answered(0.025, in_line=0, ran_s=0.005, queued=True)
    assert node.window > SLOTS + QUEUE_LENGTH
    node.held = node.window
    node.refused(now=0, ticks=1)
    for _ in range(100):
        node.answered(0.01, in_line=2, ran_s=0.005, queued=True)
    assert SLOTS < node.window <= SLOTS + QUEUE_LENGTH


def test_short_tasks_stop_overflowing_a_queue_after_one_refusal() -> None:
    node = NodeCapacity("a")
    node.see(8, 0, ready=True)
    for limit in (18, 16):  # the node takes 16
        for _ in range(50):
            node.answered(0.002, 0, 0.0001, queued=True)
        assert node.window == limit
        node.refused(0, 1)
