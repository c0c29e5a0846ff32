"""Follows the guides in order, as written, apart from their ports. Each host is a home folder on this machine.

A Python block is saved under the name in its first line. A text block shows lines of the output before it, where "…"
stands for any text.
"""

import os
import re
import shutil
import socket
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.docs.pages import ROOT, blocks
from tests.support.ports import free_base
from tests.support.waiting import wait_until

GUIDES = (
    "one-machine core first-job from-dspy paused-job three-hosts sweep select-demos share-a-gpu deploy team-budget "
    "upgrade-and-restore"
)
TESTED_ELSEWHERE = "optimize testing kubernetes slurm"  # test_tutorial.py, e2e/test_testing_cluster.py, tests/deploy


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Reader:
    def __init__(self, root, stack):
        self.root, self.stack, self.shells, self.token = root, stack, {}, ""
        self.folder = Path(shutil.copytree(ROOT / "examples/tickets", root / "tickets"))
        self.ports = {"8000": free_base(), "8001": free_base()}
        self.base_ports = defaultdict(free_base)

    def shell(self, host):
        if host not in self.shells:
            (home := self.root / host).mkdir()
            self.shells[host] = {
                "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
                "HOME": str(home),
                "MESHNODE_RUNTIME_DIR": str(home / "run"),
                "MESHNODE_DISCOVER_MODELS": "false",
                "LANG": "C.UTF-8",
            }
            for stop in (["meshnode", "down"], ["meshnode", "cluster", "down", "--delete"]):
                self.stack.callback(subprocess.run, stop, env=self.shells[host], capture_output=True)
        return self.shells[host]

    def type(self, line):
        host, command = re.fullmatch(r"(?:(host-\w)\$ )?(.*)", line).groups("host-a")
        command = re.sub("|".join(self.ports), lambda port: str(self.ports[port[0]]), command)
        command = command.replace("TOKEN", self.token)
        if "--accept-apps" in command:
            command += f" --port {self.base_ports[host]} --bind 127.0.0.1"
        where = {"cwd": self.folder, "env": self.shell(host)}
        if command.startswith("export "):
            where["env"].update(one.split("=") for one in command.split()[1:])
            return ""
        if command.endswith(" &"):
            self.stack.callback(self.stack.enter_context(subprocess.Popen(command.split()[:-1], **where)).terminate)
            wait_until(lambda: listens(int(command.split()[-2])), "the stand-in model")
            return ""
        done = subprocess.run(["bash", "-c", command], text=True, capture_output=True, **where)
        print(f"$ {line}\n{(output := done.stdout + done.stderr)}")
        assert done.returncode == ("# exits with 1" in command), f"{line}\n{output}"
        if command == "meshnode invite":
            self.token = re.search(r"meshnode join (\S+)", output)[1]
        return output

    def follow(self, page):
        output = ""
        for block in blocks(page):
            lines = block.text.splitlines()
            if block.language == "python":
                (file := self.folder / lines[0].removeprefix("# ")).parent.mkdir(exist_ok=True)
                file.write_text(block.text)
            elif block.language == "sh":
                output = "".join(map(self.type, lines))
            else:
                for line in lines:
                    pattern = ".*".join(" +".join(map(re.escape, part.split())) for part in line.split("…"))
                    assert re.search(f"^ *{pattern} *$", output, re.MULTILINE), f"{block}: {line}\n{output}"


@pytest.mark.timeout(900)
def test_every_guide_works_as_written(tmp_path):
    assert {page.stem for page in ROOT.glob("docs/guides/*.md")} == {*GUIDES.split(), *TESTED_ELSEWHERE.split()}
    with ExitStack() as stack:
        reader = Reader(tmp_path, stack)
        for name in GUIDES.split():
            reader.follow(ROOT / f"docs/guides/{name}.md")
