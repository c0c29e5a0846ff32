"""Commands, daemons and checks that the tests of all three systems use."""

import json
import os
import re
import subprocess
import time
from pathlib import Path

from tests.docs.pages import ROOT, sections
from tests.docs.readme_tour import SELECT, SUBMIT, chosen_size

ADDRESS = "10.200.0.1"  # of the sandbox, as pods and containers reach it
REQUESTS = 10
SCRIPT = f"""
import sys

import dspy

lm, seed = dspy.LM("openai/gpt-4o-mini"), sys.argv[1]
answers = [lm(f"job {{seed}} request {{number}}") for number in range({REQUESTS})]
with open("result.txt", "w") as file:
    file.write(f"{{len(answers)}} answers for {{seed}}")
"""


def lab():
    return Path(os.environ["DEPLOY_LAB"])


def run(command, stdin=""):
    """Run a shell command in the sandbox and return its output."""
    done = subprocess.run(["sh", "-ec", command], input=stdin, capture_output=True, text=True)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


def succeeds(command):
    time.sleep(0.5)  # callers poll, and these commands are expensive
    return subprocess.run(command, shell=True, capture_output=True).returncode == 0


def start(program, arguments=""):
    """Start a daemon, which ends with the sandbox."""
    run(f"{program} {arguments} >/var/log/{Path(program).name}.log 2>&1 &")


def start_host(name, options, command):
    """Start a container that stands for a Debian machine with meshnode in /opt/meshnode."""
    plain = "--user root --no-healthcheck --entrypoint="
    run(f"docker run --detach --name {name} --hostname {name} --network lab {plain} {options} meshnode {command}")


def guide_blocks(guide, heading):
    """Return the code blocks of a guide's section."""
    return [token.content for token in sections(ROOT / f"docs/guides/{guide}.md")[heading] if token.type == "fence"]


def note(event):
    print(f"\n{time.strftime('%H:%M:%S')} {event}", end=" ", flush=True)


def join(user, invitation):
    """Join as a client, given the output of `meshnode invite`."""
    user(re.search(r"meshnode join \S+", invitation)[0] + " --client")


def follow_the_readme(user):
    """Select demos and run a job with the README's commands."""
    selection = user(SELECT)
    note(re.search(r"^decided.*", selection, re.MULTILINE)[0])
    assert len(json.loads((user.folder / "demos.json").read_text())["demos"]) == chosen_size(selection) > 0
    assert "team: accounts" in user(SUBMIT.splitlines()[0])
    assert "demos" in json.loads((user.folder / "results/best.json").read_text())
    note("selected demos and ran the README's job")


def check_results(user, seeds):
    found = {path.parent.name: path.read_text() for path in user.folder.glob("results/*/result.txt")}
    assert found == {f"seed={seed}": f"{REQUESTS} answers for {seed}" for seed in seeds}
