"""A program in a worker process behaves as in plain Python or says how it differs, and its call keeps its owner."""

from __future__ import annotations

import asyncio
import threading
from contextvars import Context

from structlog.testing import capture_logs

from meshnode import Config, Node
from meshnode.core.task_context import UNKNOWN_USER
from meshnode.evaluation.budget_check import budget_gaps
from meshnode.programs.tasks.ownership import begin_call, likely_owner
from meshnode.workers.user_slots import UserSlots
from tests.meshnode.workers.plain_python import app


async def test_programs_in_a_worker_process() -> None:
    async with Node(Config(port=0, http=False), app=app) as node:

        async def twice(program: str) -> tuple[list[object], list[str]]:
            with capture_logs() as logs:
                predictions = [(await node.programs.call(program, {})).prediction for _ in range(2)]
            return predictions, [one["event"] for one in logs if one["log_level"] == "warning"]

        (first, second), warnings = await twice("unseeded")
        assert (first != second, warnings) == (True, [])
        (first, second), [warning] = await twice("seeded")
        assert (first == second, "random generator" in warning) == (True, True)
        _, [warning] = await twice("agent")
        assert ("`bookings`" in warning, "meshnode submit" in warning) == (True, True)
        assert (await twice("reader"))[1] == []

        calls = await asyncio.gather(*(node.programs.call("owners", {}, user=user) for user in ("alice", "bob")))
        assert [call.prediction["users"] for call in calls] == [["alice"] * 3, ["bob"] * 3]

        [gap] = await budget_gaps(node.mesh, "sdk", {})
        assert "openai library" in gap
        assert await budget_gaps(node.mesh, "reader", {}) == []


def test_a_thread_between_calls_of_two_users_has_an_unknown_owner() -> None:
    contexts, found = [Context(), Context()], []
    for context, user in zip(contexts, ("alice", "bob"), strict=True):
        context.run(begin_call, ("qa", "", "", user))
    thread = threading.Thread(target=lambda: found.append(likely_owner()[3]))
    thread.start()
    thread.join()
    assert found == [UNKNOWN_USER]


async def test_one_user_leaves_slots_for_the_others() -> None:
    slots, running, finish = UserSlots(lambda: 8), [], asyncio.Event()

    async def call(user: str) -> None:
        async with slots.holding(user):
            running.append(user.lower())
            await finish.wait()

    calls = [asyncio.create_task(call(user)) for user in ["alice", "Alice"] * 10 + ["bob"] * 5 + ["carol"]]
    await asyncio.sleep(0)
    assert running == ["alice"] * 6 + ["bob", "carol"]
    calls.pop(10).cancel()
    finish.set()
    await asyncio.gather(*calls)
    assert len(running) == len(calls)
