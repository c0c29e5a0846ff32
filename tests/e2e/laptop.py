"""A machine that runs a local cluster."""

import json
import subprocess
import sys

from tests.meshnode.cli.command import CommandLine
from tests.support.commands import COMMANDS

ONE_NODE = "cluster up -n 1"


class Laptop:
    def __init__(self, home):
        self.home = home
        inherited = CommandLine(home).environment
        self.environment = {name: inherited[name] for name in inherited if not name.startswith(("OPENAI_", "DSPY_"))}
        self.environment |= {"MESHNODE_DISCOVER_MODELS": "false", "LITELLM_LOCAL_MODEL_COST_MAP": "True"}

    def __call__(self, line, code=0, folder=None, **variables):
        done = COMMANDS.run(*line.split(), env=self.environment | variables, cwd=folder or self.home, timeout_s=150)
        assert code in (None, done.returncode), done.stdout + done.stderr
        return done

    def json(self, line):
        return json.loads(self(f"{line} --json").stdout)

    def python(self, code):
        command = [sys.executable, "-c", f"import meshnode\n{code}"]
        done = subprocess.run(command, env=self.environment, cwd=self.home, capture_output=True, text=True, timeout=150)
        assert done.returncode == 0, done.stderr
        return done

    def connect(self, arguments=""):
        """Return the variables that a script sees, and its warnings."""
        done = self.python(f"with meshnode.connect({arguments}) as mesh: print(*mesh.variables.all())")
        return done.stdout.split(), done.stderr

    def refusal(self):
        """Return the message with which `connect()` fails."""
        return self.python("try: meshnode.connect()\nexcept meshnode.ConfigError as error: print(error)").stdout

    def record(self):
        return json.loads((self.home / "run/cluster.json").read_text())
