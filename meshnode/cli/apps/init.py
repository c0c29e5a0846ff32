"""The `init` command, which writes a starter app, sample data, a mesh key and a README."""

from __future__ import annotations

import json
import os
import shlex
from pathlib import Path

import click

from meshnode.cli.common.options import json_option
from meshnode.cli.common.output import print_json, print_status
from meshnode.errors import MeshError

APP = '''\
"""The app that the nodes run; see README.md. After a change: meshnode reload --all"""

import meshnode

app = meshnode.App()


@app.program("sums")  # called once in each worker process; returns the program
def sums():
    def run(inputs, session=None):
        # With a model that the mesh offers: session.models.chat("MODEL", inputs["question"]).text
        words = inputs["question"].split()
        return {"answer": str(int(words[0]) + int(words[2]))}  # it can't subtract yet: teach it

    return run
'''
SUMS = ("1 + 2", "7 - 4", "8 + 5", "20 + 22", "9 - 9", "3 + 0", "6 + 6", "12 + 30", "15 + 1", "40 + 2")
README = """\
    meshnode start --app app:app --mesh-key mesh.key --data-dir mesh-data    # a node; continue in a second terminal
    meshnode eval sums dev.jsonl --metric exact        # the score is 80: app.py can't subtract
    meshnode reload --all                              # after you add subtraction; then evaluate again
    meshnode start --port 0 --name second --seed 127.0.0.1:7700 --app app:app --mesh-key mesh.key    # a second node
    meshnode dashboard                                 # print the dashboard URL
"""


@click.command()
@click.argument("directory", metavar="[DIR]", type=click.Path(path_type=Path), default=Path())
@json_option
def init(directory: Path, as_json: bool) -> None:
    """Write a starter app, sample data and a mesh key into DIR [.].

    Its README lists the commands to run it. Existing files are not overwritten.
    """
    from meshnode.cluster.security.keyfile import create_key_file
    from meshnode.core.host.atomic_files import write_atomic

    files = {"app.py": APP, "dev.jsonl": "".join(map(_example, SUMS)), "README.md": README}
    if taken := [name for name in files if os.path.lexists(directory / name)]:
        raise MeshError(
            f"{directory.resolve()} already contains {', '.join(taken)}; choose a new folder: meshnode init DIR"
        )
    if not os.path.lexists(directory / ".gitignore"):
        files[".gitignore"] = "mesh.key\nmesh-data/\n"
    written = list(files)
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for name, text in files.items():
            write_atomic(directory / name, text.encode(), mode=None, durable=False, overwrite=False)
    except OSError as error:
        raise MeshError(f"{directory}: {error.strerror}") from None
    if not os.path.lexists(directory / "mesh.key"):
        create_key_file(directory / "mesh.key")
        written.append("mesh.key")
    if as_json:
        print_json({"directory": str(directory), "files": written})
        return
    go_there = "" if directory == Path() else f"cd {shlex.quote(str(directory))} && "
    print_status(f"wrote {', '.join(written)}. Keep mesh.key secret and out of version control.")
    start = "meshnode start --app app:app --mesh-key mesh.key --data-dir mesh-data"
    print_status(f"Next (see README.md): {go_there}{start}")


def _example(question: str) -> str:
    first, sign, second = question.split()
    answer = int(first) + (int(second) if sign == "+" else -int(second))
    return json.dumps({"question": question, "answer": str(answer)}) + "\n"
