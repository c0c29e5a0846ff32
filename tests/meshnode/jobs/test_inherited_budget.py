"""A job that reuses another inherits its budget, and the runs that a job starts count for its submitter."""

import pytest

from meshnode.core.actor import Actor, acting_as
from tests.meshnode.jobs.lab import log_of

pytestmark = pytest.mark.slow


async def test_a_reuse_has_the_latest_budget_of_its_job_or_sweep_unless_it_is_given_one(lab):
    node = await lab.start("a")
    first = await lab.submit(node, "", budget_usd=2)
    await first.wait()
    inheriting = await lab.submit(node, "", reuse=first.id)
    raised = await lab.submit(node, "", reuse=inheriting.id, budget_usd=3)
    options = {"each": {"n": [1]}, "folder": lab.folder / "project"}
    sweep = await node.jobs.sweep(["job.py", "{n}"], budget_usd=4, **options)
    again = await node.jobs.sweep(["job.py", "{n}"], reuse=sweep.id, **options)
    of_member = await lab.submit(node, "", reuse=again.jobs[0].id)
    assert [(await one.progress()).budget for one in (inheriting, raised, again, of_member)] == [2, 3, 4, 4]


async def test_a_script_acts_for_the_submitter_of_its_job(lab):
    node = await lab.start("a")
    script = "from meshnode.core.task_context import paying_user; print('for', paying_user())"
    with acting_as(Actor("node-token", claimed_user="alice")):
        job = await lab.submit(node, script)
    await job.wait()
    assert "for alice" in await log_of(job)
