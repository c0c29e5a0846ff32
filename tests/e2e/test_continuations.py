"""Work that a budget has stopped finishes within a few tries of running the printed command unchanged."""

import asyncio
import json
import re
import shlex
import sys

import pytest

from benchmarks.budgets.vendor import Vendor
from tests.e2e.conftest import PATIENCE_S
from tests.support.commands import COMMANDS

TRIES = 4
ASK = """
import concurrent.futures, json, os, urllib.request
def ask(text, limit=300, model="claude-sonnet-4-5", url=os.environ["OPENAI_BASE_URL"] + "/chat/completions"):
    body = json.dumps({"model": model, "max_tokens": limit, "messages": [{"role": "user", "content": text}]}).encode()
    headers = {"content-type": "application/json", "authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
    reply = urllib.request.urlopen(urllib.request.Request(url, body, headers))
    assert json.load(reply)["choices"][0]["finish_reason"] == "stop"
"""
PROGRAMS = {
    "long answer": "ask('20000 tokens', 64000)",
    "loop": "for n in range(100): ask(f'200 tokens, number {n}')",
    "large prompt": "ask('200 tokens ' + 'line ' * 100_000)",
    "threads": "list(concurrent.futures.ThreadPoolExecutor(32).map(ask, ['5000 tokens'] * 32, [64000] * 32))",
    "conversation": "for n in range(20): ask('200 tokens ' + 'line ' * 500 * n, 1000)",
}
PARENT = """
import meshnode
with meshnode.connect() as mesh:
    mesh.detached.evaluate("qa", "rows.csv", name="child").wait()
"""


class User:
    def __init__(self, cluster, vendor):
        self.cluster = cluster
        self.vendor = vendor
        self.folder = cluster.folder / "project"
        self.folder.mkdir()
        self.write_rows(12)
        self.write_script(PROGRAMS["long answer"])

    def write_rows(self, count):
        (self.folder / "rows.csv").write_text("question,answer\n" + "".join(f"topic{n},yes\n" for n in range(count)))

    def write_script(self, text):
        (self.folder / "script.py").write_text(ASK + text)

    async def start_node(self):
        folder = self.cluster.folder
        base = f'base = "{self.vendor.url}/v1"'
        priced = f"[models.claude-sonnet-4-5]\n{base}\nprice_input = 3\nprice_output = 15"
        (folder / "models.toml").write_text(f"{priced}\n[models.unpriced]\n{base}\n")
        await self.run(f"meshnode keygen --out {folder}/key")
        self.cluster.environment["MESHNODE_KEY_FILE"] = f"{folder}/key"
        arguments = ("--workers", "1", "--accept-apps", f"{folder}/apps", "--models", f"{folder}/models.toml")
        await asyncio.to_thread(self.cluster.start, "a", app="tests.e2e.paying_app:app", arguments=arguments)

    async def run(self, line):
        options = {"env": self.cluster.environment, "cwd": self.folder, "timeout_s": PATIENCE_S}
        return await asyncio.to_thread(COMMANDS.run, *shlex.split(line)[1:], **options)

    async def pause_of(self, run):
        await self.run(f"meshnode runs wait {run}")
        return json.loads((await self.run(f"meshnode runs status {run} --json")).stdout)["pause"]

    async def follow(self, line, pattern):
        """Run a command, and then the ones that it prints. Return how many those were."""
        for tries in range(TRIES + 1):
            done = await self.run(line)
            found = re.search(pattern, done.stderr, re.MULTILINE)
            if found is None:
                assert done.returncode == 0, done.stderr
                return tries
            line = found[1]
        pytest.fail(done.stderr)

    async def continue_once(self, run):
        """Run the command that `runs wait` prints, after which the run must finish."""
        paused = await self.run(f"meshnode runs wait {run}")
        (line,) = re.findall(r"`(meshnode .*?)`", paused.stderr.splitlines()[-1])
        assert line in (await self.run(f"meshnode runs status {run}")).stderr
        assert (await self.run(line)).returncode == 0
        done = await self.run(f"meshnode runs wait {run}")
        assert done.returncode == 0, done.stderr
        return line


@pytest.fixture
async def user(cluster):
    async with Vendor(first_token_s=0, tokens_per_s=1e9) as vendor:
        yield User(cluster, vendor)


@pytest.mark.sweep
@pytest.mark.parametrize("program", PROGRAMS)
async def test_exec(user, program):
    user.cluster.environment |= {"OPENAI_BASE_URL": f"{user.vendor.url}/v1", "OPENAI_API_KEY": "made-up"}
    user.write_script(PROGRAMS[program])
    tries = await user.follow(f"meshnode exec --budget-usd 0.02 -- {sys.executable} script.py", r"^(meshnode exec .*)")
    assert tries == 1 if program in ("long answer", "large prompt") else tries > 0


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
