"""A leader delays proposals only while many nodes are writing."""

from __future__ import annotations

from meshnode.state.replication.group_commit import MAX_DELAY_S, GroupCommit


def test_few_busy_writers_are_never_delayed() -> None:
    group = GroupCommit()
    assert not any(group.delay_s(f"n{count % 20}", count / 1000) for count in range(3000))


def test_many_writers_are_delayed_until_they_stop() -> None:
    group = GroupCommit()
    delays_s = [group.delay_s(f"n{count % 1000}", count / 700) for count in range(2100)]
    assert all(0.005 < delay_s <= MAX_DELAY_S for delay_s in delays_s[700:])
    assert group.delay_s("n0", 6.0) == 0
