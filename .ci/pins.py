"""Renews pins.txt with the newest versions that the ranges allow: `make pins`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

from install import uv_settings

PINS = Path(__file__).with_name("pins.txt")
HEADER = "# The versions that the make targets and CI install. Written by `make pins`.\n"
EXTRAS = ("dev", "dspy", "examples", "llama", "postgres", "redis")
TOOLS = ("pip", "editables")  # hatchling needs the latter for an editable install
#: Programs from conda-forge are comments, which pip skips and `.ci/conda` reads.
CONDA_PREFIX = "# conda-forge: "
PROGRAMS = {"llama.cpp": "*", "ollama": "cpu*"}  # with their builds


def python_pins() -> str:
    """Resolve for this platform. A resolution for all of them holds versions back for those that lack wheels."""
    command = [sys.executable, "-m", "uv", "pip", "compile", "-q"]
    command += ["--no-header", "--no-annotate", *(f"--extra={extra}" for extra in EXTRAS)]
    command += ["pyproject.toml", "docs/requirements.txt", "-"]
    return subprocess.check_output(command, input="\n".join(TOOLS), env=os.environ | (uv_settings() or {}), text=True)


def conda_pin(name: str, build: str) -> str:
    """Return the line for a program. Without a conda-compatible tool, its pin stays as it is."""
    command = ["sh", ".ci/conda", ".make/dry-run", name, build, "--dry-run", "--json"]
    plan = subprocess.run(command, env=os.environ | {"PINS": ""}, stdout=subprocess.PIPE)
    if plan.returncode:
        return next(line for line in PINS.read_text().splitlines(True) if line.startswith(f"{CONDA_PREFIX}{name}=="))
    (version,) = (one["version"] for one in json.loads(plan.stdout)["actions"]["LINK"] if one["name"] == name)
    return f"{CONDA_PREFIX}{name}=={version}\n"


if __name__ == "__main__":
    PINS.write_text(HEADER + python_pins() + "".join(conda_pin(*program) for program in PROGRAMS.items()))
