from meshnode.jobs.host import RESERVED_S, WAITING_S, JobSlots


def test_the_oldest_waiting_job_gets_a_free_slot():
    slots = JobSlots(1)
    assert slots.reserve("running", 1, 0)
    slots.occupy("running")
    assert not slots.reserve("new", 3, 100)
    assert not slots.reserve("old", 2, 100)
    slots.release("running")
    assert not slots.reserve("new", 3, 101)
    assert slots.reserve("old", 2, 101)
    assert slots.reserve("old", 2, 102)


def test_a_job_that_went_elsewhere_blocks_nobody():
    slots = JobSlots(1)
    assert slots.reserve("never arrives", 1, 0)
    assert not slots.reserve("stops asking", 2, RESERVED_S - 1)
    assert not slots.reserve("waits", 3, RESERVED_S + 1)
    assert slots.reserve("waits", 3, RESERVED_S + WAITING_S)
