"""A user whose commands pay a mock vendor, and the `user` fixture for it."""

import asyncio
import json
import re
import shlex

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
