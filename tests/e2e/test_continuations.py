"""Work that a budget has stopped finishes within a few tries of running the printed command unchanged."""

import json
import re
import sys

import pytest

from tests.e2e.paying_user import PROGRAMS
from tests.e2e.paying_user import user as user

PARENT = """
import meshnode
with meshnode.connect() as mesh:
    mesh.detached.evaluate("qa", "rows.csv", name="child").wait()
"""


@pytest.mark.sweep
@pytest.mark.parametrize("program", PROGRAMS)
async def test_exec(user, program):
    user.cluster.environment |= {"OPENAI_BASE_URL": f"{user.vendor.url}/v1", "OPENAI_API_KEY": "made-up"}
    user.write_script(PROGRAMS[program])
    tries = await user.follow(f"meshnode exec --budget-usd 0.02 -- {sys.executable} script.py", r"^(meshnode exec .*)")
    assert tries == 1 if program in ("long answer", "large prompt") else tries > 0


async def test_a_secret_in_an_argument_is_neither_in_the_printed_command_nor_in_the_rows(user):
    user.cluster.environment |= {"OPENAI_BASE_URL": f"{user.vendor.url}/v1", "OPENAI_API_KEY": "made-up"}
    user.write_script("import sys\nfor n in range(100): ask(f'200 tokens, number {n}, {sys.argv[2]}')")
    done = await user.run(f"meshnode exec --budget-usd 0.02 -- {sys.executable} script.py --token MadeUp42plainValue")
    assert "script.py --token '[hidden]'" in done.stderr
    rows = (await user.run("meshnode runs show last --rows --json")).stdout
    assert "<secret ARGUMENT_1>" in rows
    assert "MadeUp" not in done.stderr + rows


@pytest.mark.slow
async def test_a_job_on_this_machine(user):
    await user.start_node()
    assert await user.follow("meshnode submit --here --budget-usd 0.02 script.py", r"`(meshnode submit .*)`") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "rows"),
    [
        ("eval qa rows.csv --metric exact --budget-usd 0.01", 12),
        ("optimize qa rows.csv --metric exact --max-trials 4 --budget-usd 0.005", 12),  # ends in an error
        ("optimize qa rows.csv --metric exact --max-trials 4 --budget-usd 0.04", 12),  # has a partial result
        ("demos select qa rows.csv -k 1 --budget-usd 0.01", 12),
        ("demos select qa rows.csv -k 1 --budget-usd 0.05", 200),  # stops at its own estimate
    ],
)
async def test_an_attached_run(user, command, rows):
    user.write_rows(rows)
    await user.start_node()
    assert await user.follow(f"meshnode {command}", r"(?:resume|start again) with: (.*)") > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("eval qa rows.csv --metric exact --detach {}", "own_budget"),
        ("submit {} script.py", "own_budget"),
        ("submit {} --each n=1,2 script.py {{n}}", "sweep_budget"),
    ],
)
async def test_a_detached_run(user, command, cause):
    await user.start_node()
    await user.run("meshnode " + command.format("--name work --budget-usd 0.02"))
    assert (await user.pause_of("work"))["cause"] == cause
    await user.continue_once("work")


@pytest.mark.slow
async def test_a_member_of_a_sweep(user):
    await user.start_node()
    await user.run("meshnode submit --name work --budget-usd 0.02 --each n=1,2 script.py {n}")
    sweep = json.loads((await user.run("meshnode runs wait work --json")).stdout)
    assert f" {sweep['run']} " in await user.continue_once(sweep["members"][0]["run"])


@pytest.mark.slow
async def test_a_child_of_a_job(user):
    user.write_script(PARENT)
    await user.start_node()
    await user.run("meshnode submit --name work --budget-usd 0.02 script.py")
    assert (await user.pause_of("work"))["cause"] == "own_budget"
    assert (await user.pause_of("child"))["cause"] == "parent_budget"
    await user.continue_once("child")
    assert (await user.run("meshnode runs wait work")).returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scope", "command"),
    [
        ("claude-sonnet-4-5", "submit {} --each n=1,2 script.py {{n}}"),
        ("--user *", "submit {} script.py"),
        ("--program qa", "eval qa rows.csv --metric exact --detach {}"),
    ],
)
async def test_a_budget_of_the_mesh(user, scope, command):
    await user.start_node()
    await user.run(f"meshnode models limit {scope} --budget 0.02/month")
    await user.run("meshnode " + command.format("--name work --budget-usd 50"))
    assert (await user.pause_of("work"))["cause"] == "mesh_budget"
    assert (await user.continue_once("work")).endswith("/month")


@pytest.mark.slow
async def test_a_command_at_a_budget_of_the_mesh(user):
    await user.start_node()
    user.cluster.environment |= {"OPENAI_BASE_URL": f"{user.vendor.url}/v1", "OPENAI_API_KEY": "made-up"}
    await user.run("meshnode models limit --user * --budget 0.02")
    stopped = await user.run(f"meshnode exec --budget-usd 50 -- {sys.executable} script.py")
    await user.run(re.search(r"`(meshnode models limit .*?)`", stopped.stderr)[1])
    assert "--budget-usd 50 " in stopped.stderr.splitlines()[-1]
    assert (await user.run(stopped.stderr.splitlines()[-1])).returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("argument", "cause"),
    [("model='unpriced'", "unknown_price"), ("url='{}/v1/images/generations'", "unmetered_request")],
)
async def test_no_budget_is_advised_where_none_would_help(user, argument, cause):
    user.write_script(f"ask('200 tokens', {argument.format(user.vendor.url)})")
    await user.start_node()
    await user.run("meshnode submit --name work --budget-usd 1 script.py")
    pause = await user.pause_of("work")
    assert (pause["cause"], pause["advised_budget_usd"]) == (cause, None)
    await user.run("meshnode runs pause work")
    assert (await user.pause_of("work"))["cause"] == "user"
