"""Retries and error reporting when nodes die, join, reject tasks, hang or lack the program."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from typing import Any

import msgspec
import pytest

from meshnode.core.serialization import pack, unpack
from meshnode.errors import (
    AppError,
    MeshTimeout,
    OutcomeUnknown,
    RemoteError,
    TooLarge,
    UnknownMethod,
    Unreachable,
    WorkerCrashed,
)
from meshnode.evaluation.coordinator import Evaluation, Settings, evaluate
from meshnode.evaluation.scheduler import node_tracker
from meshnode.evaluation.scheduler.messages import RunTask, TaskReply
from meshnode.evaluation.scheduler.plan import SchedulerLimits
from meshnode.evaluation.single_call import run_program
from meshnode.programs.tasks.result import Observed, TaskError
from tests.meshnode.evaluation.mesh import MeshStandIn, Node, as_mesh, client, double, examples, mesh_of, until


async def test_killed_node_loses_no_example() -> None:
    mesh, nodes = mesh_of(3, double, delay_s=0.002)
    work = asyncio.ensure_future(evaluate(as_mesh(mesh), "qa", examples(300)))
    await until(lambda: sum(nodes[1].seen.values()) > 20)
    mesh.kill(nodes[1])
    result = await work
    assert [row.index for row in result.results] == list(range(300))
    assert result.failed == sum(n % 7 == 3 for n in range(300))
    assert result.retries >= 1
    assert result.nodes["n0"] + result.nodes["n1"] + result.nodes["n2"] == 300


async def test_node_that_joins_in_mid_run_gets_work() -> None:
    mesh, _ = mesh_of(1, double, delay_s=0.002)
    late = Node("late", {"qa": double}, 4)
    work = asyncio.ensure_future(evaluate(as_mesh(mesh), "qa", examples(300)))
    await until(lambda: sum(mesh.nodes["id-n0"].seen.values()) > 10)
    mesh.join(late)
    result = await work
    assert result.nodes["late"] > 0
    assert result.examples == 300


async def test_only_nodes_with_program_and_tags_get_work() -> None:
    mesh, nodes = mesh_of(4, double)
    nodes[0].tags = {"gpu": "yes"}
    nodes[1].programs = {"other": double}
    nodes[2].slots = 0
    settings = Settings(tags={"gpu": "yes"})
    result = await Evaluation(as_mesh(mesh), "qa", examples(20), settings).run()
    assert result.nodes == {"n0": 20}


async def test_node_whose_workers_are_replaced_keeps_its_calls() -> None:
    mesh, nodes = mesh_of(2, double, delay_s=0.05)
    work = asyncio.ensure_future(evaluate(as_mesh(mesh), "qa", examples(40)))
    await until(lambda: nodes[1].running >= 4)
    nodes[1].slots = 0
    mesh.become(nodes[1], "alive")
    result = await work
    assert result.retries == 0
    assert set((nodes[0].seen + nodes[1].seen).values()) == {1}


async def test_suspect_node_keeps_its_calls_but_gets_no_new_one() -> None:
    mesh, nodes = mesh_of(2, double)
    nodes[0].state = "suspect"
    result = await evaluate(as_mesh(mesh), "qa", examples(20))
    assert result.nodes == {"n1": 20}


async def test_all_peers_gone_falls_back_to_this_process() -> None:
    mesh, nodes = mesh_of(2, double, delay_s=0.002)
    here = mesh.own  # a client: it offers nothing, and yet has the program
    here.programs["qa"] = double
    are_gone = asyncio.Event()

    async def some_and_later_the_others() -> AsyncIterator[Mapping[str, Any]]:
        for index, example in enumerate(examples(120)):
            if index == 60:
                await are_gone.wait()
            yield example

    work = asyncio.ensure_future(evaluate(as_mesh(mesh), "qa", some_and_later_the_others()))
    await until(lambda: sum(nodes[0].seen.values()) > 10)
    for node in nodes:
        mesh.kill(node)
    are_gone.set()
    result = await work
    assert result.nodes["client"] >= 60
    assert [row.index for row in result.results] == list(range(120))
    assert result.failed == sum(n % 7 == 3 for n in range(120))


async def test_peers_that_come_back_finish_what_this_process_can_not_do() -> None:
    mesh, nodes = mesh_of(1, double, delay_s=0.002)
    work = asyncio.ensure_future(evaluate(as_mesh(mesh), "qa", examples(120)))
    await until(lambda: sum(nodes[0].seen.values()) > 10)
    mesh.kill(nodes[0])
    await until(lambda: mesh.own.seen)  # it received a request, and has no such program
    mesh.become(nodes[0], "alive")
    result = await work
    assert result.nodes == {"n0": 120}


async def test_peer_discovered_shortly_after_the_start_is_used() -> None:
    mesh = MeshStandIn(client())
    work = asyncio.ensure_future(evaluate(as_mesh(mesh), "qa", examples(10)))
    await until(lambda: mesh.own.seen)
    mesh.join(Node("late", {"qa": double}, 4))
    assert (await work).nodes == {"late": 10}


async def test_auto_without_peers_is_local() -> None:
    here = Node("client", {"qa": double}, 2)
    result = await evaluate(as_mesh(MeshStandIn(client())), "qa", examples(10), local=here.take)
    assert result.mode == "local"
    assert result.nodes == {"client": 10}


async def test_distributed_without_peers_says_so() -> None:
    here = Node("client", {"qa": double}, 2)
    with pytest.raises(Unreachable, match="no other node is alive"):
        await evaluate(as_mesh(MeshStandIn(here)), "qa", examples(1), distributed=True)
    mesh, _ = mesh_of(2, double)
    with pytest.raises(UnknownMethod, match=r"no other node has the program 'qb'; they have: qa; .*app push .*--app"):
        await evaluate(as_mesh(mesh), "qb", examples(1), distributed=True)
    with pytest.raises(UnknownMethod, match=r"^client has no program 'qa'"):
        await evaluate(as_mesh(MeshStandIn(client())), "qa", examples(1))
    with pytest.raises(UnknownMethod, match="client has no program 'qa'"):
        await evaluate(as_mesh(mesh), "qa", examples(1), distributed=False)


async def test_unknown_program_on_a_single_node_is_not_reported_as_missing_peers() -> None:
    with pytest.raises(UnknownMethod) as raised:
        await evaluate(as_mesh(MeshStandIn(Node("only", {"qa": double}, 2))), "qb", examples(1))
    assert str(raised.value) == "only has no program 'qb'"


async def test_a_node_that_can_not_build_the_program_is_named_in_the_result() -> None:
    mesh, nodes = mesh_of(2, double)

    async def fail(_: RunTask) -> TaskReply:
        raise AppError("program 'qa': its builder raised KeyError: 'API_KEY'")

    nodes[0].answer = fail
    result = await evaluate(as_mesh(mesh), "qa", examples(30))
    assert result.nodes == {"n1": 30}
    assert result.unable == {"n0": "program 'qa': its builder raised KeyError: 'API_KEY'"} == result.to_json()["unable"]


async def test_distributed_gives_up_when_no_peer_comes_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_tracker, "STARVATION_TIMEOUT_S", 0.1)
    mesh, nodes = mesh_of(1, double, delay_s=0.002)
    work = asyncio.ensure_future(evaluate(as_mesh(mesh), "qa", examples(100), distributed=True))
    await until(lambda: sum(nodes[0].seen.values()) > 10)
    mesh.kill(nodes[0])
    with pytest.raises(Unreachable, match="n0 is dead"):
        await work


async def test_program_that_kills_its_workers_is_one_failed_row() -> None:
    mesh, nodes = mesh_of(3, double)

    def crashing(node: Node) -> Any:
        async def respond(task: RunTask) -> TaskReply:
            if unpack(task.example)["n"] == 5:
                raise WorkerCrashed("the worker died of signal 9")
            if unpack(task.example)["n"] == 6:
                # reported by the node, well before the request timeout
                raise MeshTimeout("the task ran longer than 1 s")
            return await node.run(task)

        return respond

    for node in nodes:
        node.answer = crashing(node)
    result = await evaluate(as_mesh(mesh), "qa", examples(20), retry_timeouts=True)
    for index, kind in ((5, "WorkerCrashed"), (6, "MeshTimeout")):
        row = result.results[index]
        assert row.error is not None
        assert row.error.type == kind
        assert "tried 3 times" in row.error.message
        assert {node.seen[index] for node in nodes} == {1}, "each try at another node"
    assert result.failed == 2 + sum(n % 7 == 3 for n in range(20))


async def test_timed_out_example_is_retried_only_on_request() -> None:
    mesh, nodes = mesh_of(3, double)

    async def late(task: RunTask) -> TaskReply:
        del task
        raise MeshTimeout("program 'qa' ran longer than 1 s")

    for node in nodes:
        node.answer = late
    result = await evaluate(as_mesh(mesh), "qa", examples(1))
    row = result.results[0]
    assert row.error is not None
    assert row.error.message.endswith("; it is retried only with retry_timeouts")
    assert result.retries == 0
    with pytest.raises(RemoteError, match=r"ran longer than 1 s$") as alone:
        await run_program(as_mesh(mesh), "qa", {"n": 1})
    assert alone.value.code == "MeshTimeout"
    assert sum(node.seen[1] for node in nodes) == 1


async def test_result_reports_mixed_app_versions() -> None:
    mesh, nodes = mesh_of(2, double)

    def of_version(node: Node, version: str) -> Any:
        async def respond(task: RunTask) -> TaskReply:
            return msgspec.structs.replace(await node.run(task), version=version)

        return respond

    nodes[0].answer = of_version(nodes[0], "v1")
    nodes[1].answer = of_version(nodes[1], "v1")
    assert "versions" not in (await evaluate(as_mesh(mesh), "qa", examples(20))).to_json()
    nodes[1].answer = of_version(nodes[1], "v2")
    result = await evaluate(as_mesh(mesh), "qa", examples(20))
    assert result.to_json()["versions"] == {"v1": ["n0"], "v2": ["n1"]}


async def test_worker_that_prints_garbage_is_tried_elsewhere() -> None:
    mesh, nodes = mesh_of(2, double)

    async def garbage(task: RunTask) -> TaskReply:
        return TaskReply(b"\xc1garbage", 1.0, None, 0.0, "w")

    nodes[0].answer = garbage
    result = await evaluate(as_mesh(mesh), "qa", examples(30))
    assert result.failed == sum(n % 7 == 3 for n in range(30))
    assert result.nodes == {"n1": 30}


async def test_worker_that_returns_no_score_is_a_failed_row_not_a_zero() -> None:
    mesh, nodes = mesh_of(1, double)

    async def unscored(task: RunTask) -> TaskReply:
        return msgspec.structs.replace(await nodes[0].run(task), score=None)

    nodes[0].answer = unscored
    result = await evaluate(as_mesh(mesh), "qa", examples(2))
    assert result.failed == 2
    assert result.results[0].error is not None
    assert result.results[0].error.message == "the worker returned no score"


async def test_calls_of_a_silently_removed_member_are_reassigned() -> None:
    mesh, nodes = mesh_of(2, double)

    async def hang(task: RunTask) -> TaskReply:
        await asyncio.Event().wait()
        raise AssertionError

    nodes[0].answer = hang
    settings = Settings(limits=SchedulerLimits(hedge_factor=0.0))
    work = asyncio.ensure_future(Evaluation(as_mesh(mesh), "qa", examples(30), settings).run())
    await until(lambda: nodes[0].running and nodes[1].seen)
    del mesh.nodes["id-n0"]
    assert (await work).nodes == {"n1": 30}


async def test_rejected_input_fails_its_row_immediately() -> None:
    mesh, nodes = mesh_of(2, double)

    async def refuse(task: RunTask) -> TaskReply:
        raise TooLarge("example: 99 bytes")

    for node in nodes:
        node.answer = refuse
    result = await evaluate(as_mesh(mesh), "qa", examples(1))
    assert result.results[0].error is not None
    assert result.results[0].error.type == "TooLarge"
    assert sum(node.seen[0] for node in nodes) == 1


async def test_overload_never_fails_a_row() -> None:
    mesh, nodes = mesh_of(2, double, delay_s=0.001)
    nodes[0].queue = -2  # advertises 4 slots, accepts 2
    result = await evaluate(as_mesh(mesh), "qa", examples(100))
    assert result.examples == 100
    assert result.failed == sum(n % 7 == 3 for n in range(100))
    assert result.retries > 0, "it did refuse"


async def test_silent_node_is_hedged_and_costs_no_example() -> None:
    mesh, nodes = mesh_of(2, double, delay_s=0.001)
    silent = asyncio.Event()

    async def hang(task: RunTask) -> TaskReply:
        await silent.wait()
        return await nodes[0].run(task)

    nodes[0].answer = hang
    result = await evaluate(as_mesh(mesh), "qa", examples(100))
    assert result.nodes == {"n1": 100}
    assert result.hedges > 0
    assert nodes[0].running == 0, "abandoned tasks are cancelled"


async def test_example_lost_with_many_nodes_ends_the_evaluation_and_is_never_scored() -> None:
    mesh, nodes = mesh_of(3, double)

    async def lost(task: RunTask) -> TaskReply:
        raise OutcomeUnknown("the link was cut under way")

    for node in nodes:
        node.answer = lost
    evaluation = Evaluation(
        as_mesh(mesh), "qa", examples(1), Settings(limits=SchedulerLimits(max_losses=4, tick_s=0.001))
    )
    with pytest.raises(WorkerCrashed, match="example 0 was lost with 4 nodes, most recently: the link was cut"):
        await evaluation.run()
    assert evaluation.result().examples == 0


async def test_nodes_with_the_same_name_are_distinguished() -> None:
    mesh, nodes = mesh_of(2, double, delay_s=0.002)
    twin = nodes[1].member()
    nodes[1].member = lambda: msgspec.structs.replace(twin, name="n0")  # type: ignore[method-assign]
    result = await evaluate(as_mesh(mesh), "qa", examples(60))
    assert set(result.nodes) == {"n0", f"n0 ({twin.node_id[:6]})"}
    assert sum(result.nodes.values()) == 60


@pytest.mark.parametrize(
    "quick", [TaskReply(error=TaskError("ValueError", "rejected")), TaskReply(pack({}), observed=Observed(cached=True))]
)
async def test_rejected_and_cached_rows_do_not_make_the_others_look_late(quick: TaskReply) -> None:
    mesh, nodes = mesh_of(2, double, slots=32)

    async def answer(task: RunTask) -> TaskReply:
        if unpack(task.example)["n"] < 8:
            return quick
        await asyncio.sleep(1)
        return TaskReply(pack({}), is_paid=True)

    for node in nodes:
        node.answer = answer
    assert (await evaluate(as_mesh(mesh), "qa", examples(12))).hedges == 0
