"""Ecosystem calls over a fake mesh whose nodes are functions."""

from __future__ import annotations

import asyncio
import json

import pytest

from meshnode.account import Account
from meshnode.core.serialization import pack, unpack
from meshnode.errors import (
    AppError,
    Closed,
    InvalidInput,
    MeshTimeout,
    Overloaded,
    RemoteError,
    UnknownMethod,
    Unreachable,
)
from meshnode.evaluation.scheduler.messages import RunTask, TaskError, TaskReply
from meshnode.mesh import Caller, Member
from meshnode.programs.roles import ecosystem, group_of, role
from meshnode.usage import Use
from meshnode.workers.ecosystems.calls import EcosystemCalls
from meshnode.workers.ecosystems.messages import CallRole, RunRole


def member(name, **tags):
    return Member(name=name, node_id=name, state="alive", address="", tags=tags, slots=4)


class Roles:
    """A stand-in for `session.roles` in one coordinator run; it counts its calls."""

    def __init__(self, mesh, part):
        self.mesh, self.part, self.asked = mesh, part, {}

    async def ask(self, name, **inputs):
        packed = pack(inputs)
        nth = self.asked[name, packed] = self.asked.get((name, packed), -1) + 1
        reply = await self.mesh.calls.call_role(CallRole(self.part, name, packed, nth), Caller("", 0.0))
        return reply.skipped or unpack(reply.outputs)


class Mesh:
    """Nodes by name; `roles[path]` is what runs there: (inputs, message, node, Roles) -> outputs."""

    def __init__(self, roles, *names, members=None):
        self.roles = roles
        self.members = members or [member(name) for name in names or ("a",)]
        self.ran = []  # (node, role's name)
        self.calls = EcosystemCalls(self, lambda _: self.members, None)

    async def request(self, node, message, *, timeout_s):
        assert isinstance(message, RunRole)
        self.ran.append((node, message.role.rpartition(".")[2]))
        try:
            outputs = self.roles[message.role](unpack(message.inputs), message, node, Roles(self, message.part))
            if asyncio.iscoroutine(outputs):
                async with asyncio.timeout(message.timeout_s):
                    outputs = await outputs
        except ValueError as error:
            return TaskReply(b"", None, TaskError("ValueError", str(error)))
        except TimeoutError:
            raise MeshTimeout("it ran too long") from None
        return TaskReply(pack(outputs), account=Account([Use("gpt-4o", 1, 0, 1000, 100)]))

    def count(self, name):
        return [one for _, one in self.ran].count(name)


def none(inputs, session=None):
    return {}


async def answered(mesh, group, inputs, **options):
    reply = await mesh.calls.answer(group, RunTask("e", pack(inputs), **options), "caller")
    return unpack(reply.prediction) if reply.error is None else reply.error


async def coordinate(inputs, message, node, roles):
    found = await roles.ask("cache", q=inputs["q"])
    response = await roles.ask("processor", q=inputs["q"])
    return {"found": found, "said": response["a"]}


PLAIN = group_of(ecosystem("e", coordinator=none, processor=none, cache=none))


def upper(inputs, *_):
    return {"a": inputs["q"].upper()}


async def test_restarted_coordinator_gets_cached_results():
    instances = []

    async def die_once(inputs, message, node, roles):
        one = await roles.ask("processor", q="x")
        two = await roles.ask("processor", q="x")  # a repeat is a separate call
        instances.append(node)
        if len(instances) == 1:
            raise Unreachable(f"{node} died")
        return {"both": [one, two]}

    numbers = iter(range(10))
    mesh = Mesh({"e.coordinator": die_once, "e.processor": lambda *_: {"n": next(numbers)}}, "a", "b")
    assert await answered(mesh, PLAIN, {}) == {"both": [{"n": 0}, {"n": 1}]}
    assert mesh.count("processor") == 2
    assert len(set(instances)) == 2  # it was taken up by the other node


async def test_optional_role_is_skipped_with_a_reason():
    def down(*_):
        raise Unreachable("no process")

    mesh = Mesh({"e.coordinator": coordinate, "e.processor": upper, "e.cache": down}, "a", "b")
    response = await answered(mesh, PLAIN, {"q": "x"})
    assert response == {"found": "Unreachable: no process", "said": "X"}
    assert mesh.count("cache") == 2  # each node was tried once, without waiting
    assert mesh.calls.skipped == {"e.cache": 1}

    def broken(*_):
        raise ValueError("a bug")

    mesh = Mesh({"e.coordinator": coordinate, "e.processor": upper, "e.cache": broken})
    assert (await answered(mesh, PLAIN, {"q": "x"}))["found"] == "RemoteError: a bug"


async def test_call_waits_for_a_required_role():
    tries = []

    def up_later(inputs, *_):
        tries.append(1)
        if len(tries) < 4:
            raise Unreachable("it starts", retry_after_s=0.01)
        return upper(inputs)

    mesh = Mesh({"e.coordinator": coordinate, "e.processor": up_later, "e.cache": lambda *_: {}})
    assert (await answered(mesh, PLAIN, {"q": "x"}))["said"] == "X"


async def test_timeout_names_the_awaited_role():
    def down(*_):
        raise Overloaded("full", retry_after_s=5.0)

    with pytest.raises(MeshTimeout, match=r"timed out waiting for e\.coordinator; .*full"):
        await answered(Mesh({"e.coordinator": down}), PLAIN, {}, timeout_s=0.1)


async def test_role_that_no_node_can_run_fails_immediately():
    def broken(*_):
        raise AppError("it can't be built")

    mesh = Mesh({"e.coordinator": broken}, "a", "b", "c")
    with pytest.raises(AppError, match="can't be built"):
        await answered(mesh, PLAIN, {})
    assert sorted(node for node, _ in mesh.ran) == ["a", "b", "c"]


async def test_call_waits_for_a_busy_node_when_another_is_unsuitable():
    started = []

    def only_b_can(inputs, message, node, _):
        started.append(node)
        if node == "a":
            raise AppError("a lacks a package")
        if started.count("b") < 3:
            raise Overloaded("full", retry_after_s=0.02)
        return {"node": node}

    mesh = Mesh({"e.coordinator": only_b_can}, "a", "b")
    assert await answered(mesh, PLAIN, {}) == {"node": "b"}


async def test_role_error_reaches_the_coordinator_with_its_type():
    async def careful(inputs, message, node, roles):
        try:
            await roles.ask("processor", q=inputs["q"])
        except RemoteError as error:
            return {"code": error.code, "message": str(error)}

    def refuse(*_):
        raise ValueError("no")

    mesh = Mesh({"e.coordinator": careful, "e.processor": refuse})
    assert await answered(mesh, PLAIN, {"q": "x"}) == {"code": "ValueError", "message": "no"}
    mesh = Mesh({"e.coordinator": coordinate, "e.processor": refuse, "e.cache": lambda *_: {}})
    mesh.roles["e.coordinator"] = refuse
    assert (await answered(mesh, PLAIN, {})).type == "ValueError"


async def test_equal_keys_stick_to_one_node_and_fail_over():
    group = group_of(ecosystem("e", coordinator=none, cache=role(none, by="q")))

    async def look_up(inputs, message, node, roles):
        return {"found": await roles.ask("cache", q=inputs["q"])}

    mesh = Mesh({"e.coordinator": look_up, "e.cache": lambda inputs, message, node, _: {"node": node}}, *"abcde")
    owners = {q: (await answered(mesh, group, {"q": q}))["found"]["node"] for q in "0123456789"}
    assert len(set(owners.values())) > 2
    for q, owner_node in owners.items():
        assert (await answered(mesh, group, {"q": q}))["found"]["node"] == owner_node
    mesh.members = [one for one in mesh.members if one.name != owners["0"]]
    moved = {q: (await answered(mesh, group, {"q": q}))["found"]["node"] for q in owners}
    assert all(moved[q] == previous for q, previous in owners.items() if previous != owners["0"])
    assert moved["0"] != owners["0"]


async def test_a_role_runs_only_where_its_tags_are():
    group = group_of(ecosystem("e", coordinator=role(none, tags={"gpu": "yes"})))
    roles = {"e.coordinator": lambda inputs, message, node, _: {"node": node}}
    mesh = Mesh(roles, members=[member("a"), member("b", gpu="yes")])
    assert {(await answered(mesh, group, {}))["node"] for _ in range(10)} == {"b"}
    mesh.members = [member("a")]
    with pytest.raises(MeshTimeout, match="gpu=yes"):
        await answered(mesh, group, {}, timeout_s=0.1)


async def test_ecosystems_nest():
    inner = ecosystem("any", coordinator=none, helper=none)
    group = group_of(ecosystem("e", coordinator=none, processor=inner, cache=none))

    async def call_helper(inputs, message, node, roles):
        return {"a": (await roles.ask("helper", q=inputs["q"]))["a"] * 2}

    mesh = Mesh(
        {
            "e.coordinator": coordinate,
            "e.cache": lambda *_: {},
            "e.processor.coordinator": call_helper,
            "e.processor.helper": upper,
        }
    )
    assert (await answered(mesh, group, {"q": "x"}))["said"] == "XX"


async def test_each_role_has_its_own_state_and_all_have_the_variables():
    async def send(inputs, message, node, roles):
        return {"own": json.loads(message.state), "other": await roles.ask("processor")}

    mesh = Mesh({"e.coordinator": send, "e.processor": lambda inputs, message, *_: {"own": json.loads(message.state)}})
    state = {"processor": {"demos": [1]}, "variables": {"warmth": 0.3}}
    assert await answered(mesh, PLAIN, {}, state=json.dumps(state).encode()) == {
        "own": {"variables": {"warmth": 0.3}},
        "other": {"own": {"demos": [1], "variables": {"warmth": 0.3}}},
    }
    with pytest.raises(InvalidInput, match="unknown roles: demos; valid keys: coordinator, processor, cache"):
        await answered(mesh, PLAIN, {}, state=b'{"demos": {}}')


async def test_row_lists_roles_as_steps_with_model_cost():
    mesh = Mesh({"e.coordinator": coordinate, "e.processor": upper, "e.cache": lambda *_: {}})
    reply = await mesh.calls.answer(PLAIN, RunTask("e", pack({"q": "x"}), accounted=True), "caller")
    assert [(step.name, step.outputs) for step in reply.account.steps] == [
        ("e.coordinator", '{"found":{},"said":"X"}'),
        ("e.cache", "{}"),
        ("e.processor", '{"a":"X"}'),
    ]
    assert [(use.model, use.answered, use.prompt_tokens) for use in reply.account.uses] == [("gpt-4o", 3, 3000)]


async def test_monitor_is_notified_in_the_background():
    group, go, events = group_of(ecosystem("e", coordinator=none, monitor=none)), asyncio.Event(), asyncio.Queue()

    async def watch(inputs, *_):
        await go.wait()
        events.put_nowait(inputs)
        return {}

    def sometimes(inputs, *_):
        if inputs["q"] == "bad":
            raise ValueError("no")
        return {"a": 1}

    mesh = Mesh({"e.coordinator": sometimes, "e.monitor": watch})
    await answered(mesh, group, {"q": "good"})
    await answered(mesh, group, {"q": "bad"})
    assert events.empty()
    go.set()
    seen = [await events.get(), await events.get()]
    assert [(one["inputs"]["q"], one["outputs"], one["error"]) for one in seen] == [
        ("good", {"a": 1}, ""),
        ("bad", None, "ValueError: no"),
    ]
    assert seen[0]["usd"] == pytest.approx(0.0035)  # gpt-4o: 2.50 and 10 USD for a million tokens
    assert [one["role"] for one in seen[0]["roles"]] == ["e.coordinator"]
    await mesh.calls.close()


async def test_monitor_sees_unfinished_roles():
    group, events = group_of(ecosystem("e", coordinator=none, processor=none, monitor=none)), asyncio.Queue()

    started = asyncio.Event()

    async def hang(*_):
        started.set()
        await asyncio.Event().wait()

    async def time_out(inputs, message, node, roles):
        asking = asyncio.create_task(roles.ask("processor"))
        await started.wait()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asking, 0.05)
        return {}

    roles = {"e.coordinator": time_out, "e.processor": hang}
    mesh = Mesh({**roles, "e.monitor": lambda inputs, *_: events.put_nowait(inputs) or {}})
    await answered(mesh, group, {})
    processor = (await events.get())["roles"][1]
    assert (processor["role"], processor["error"]) == ("e.processor", "the call ended before this role finished")
    assert processor["seconds"] > 0.04
    await mesh.calls.close()


async def test_a_role_that_does_not_exist_and_a_call_that_is_over_are_refused():
    parts = []

    async def call_unknown_role(inputs, message, node, roles):
        parts.append(message.part)
        with pytest.raises(UnknownMethod, match="no role 'nobody'; its roles: coordinator, processor, cache"):
            await roles.ask("nobody")
        return {}

    mesh = Mesh({"e.coordinator": call_unknown_role})
    await answered(mesh, PLAIN, {})
    with pytest.raises(Closed):
        await mesh.calls.call_role(CallRole(parts[0], "cache", pack({}), 0), Caller("", 0.0))


async def test_infinite_role_recursion_is_aborted():
    async def again(inputs, message, node, roles):
        return await roles.ask("coordinator", n=inputs["n"] + 1)

    mesh = Mesh({"e.coordinator": again})
    with pytest.raises(InvalidInput, match="calling roles 1000 times"):
        await answered(mesh, PLAIN, {"n": 0})


async def test_cancelled_call_leaves_nothing_in_flight():
    started, ended = asyncio.Event(), asyncio.Event()

    async def hang(*_):
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    mesh = Mesh({"e.coordinator": coordinate, "e.processor": hang, "e.cache": lambda *_: {}})
    call = asyncio.ensure_future(answered(mesh, PLAIN, {"q": "x"}))
    await started.wait()
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await ended.wait()
    assert asyncio.all_tasks() == {asyncio.current_task()}
