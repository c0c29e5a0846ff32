"""`meshnode.dspy.Optimize` in a job: the README's script, and the replay of a killed search."""

import asyncio
import random

import pytest

from benchmarks.jobs import model
from tests.acceptance.job_scripts import KILL_AFTER, with_signal
from tests.docs.readme_tour import OPTIMIZE, SCRIPT
from tests.meshnode.conftest import nodes  # noqa: F401 - fixture
from tests.meshnode.jobs.replay.conftest import job  # noqa: F401 - fixture
from tests.meshnode.jobs.replay.conftest import vendor_job as vendor_job
from tests.meshnode.models.stub import whole
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(600)

MORE_TICKETS = """
train = [dspy.Example(ticket=f"No. {n}", answer=("billing", "sales")[n % 2]).with_inputs("ticket") for n in range(80)]
"""


async def test_a_killed_search_pays_only_for_requests_in_flight(vendor_job):
    async def respond(request, write):
        await asyncio.sleep(random.random() * 0.02)
        await whole(200, model.response_to(request.path, request.json))(request, write)

    start = "\n".join(SCRIPT.splitlines()[:-6])
    end = OPTIMIZE.replace("[:60]", "[2:]").replace("[60:]", "[:2]")
    script, server = start + MORE_TICKETS + with_signal(end), vendor_job.server
    server.answer_by(respond)
    async with vendor_job.attempt() as gateway:
        process = await vendor_job.python(gateway, script)
        await until(lambda: len(server.asked) >= KILL_AFTER or process.returncode is not None, within_s=120)
        process.kill()
        await process.communicate()
    output, resumed = await vendor_job.output(script)
    assert "held-out score" in output
    assert resumed.report.replayed == resumed.report.recorded >= KILL_AFTER
    assert resumed.report.requested > 0
    assert not resumed.report.has_diverged
