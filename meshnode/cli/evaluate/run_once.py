"""`run --input`: call a program once and print its prediction."""

from __future__ import annotations

import sys
from typing import Any

import click

from meshnode.cli.common.output import print_json, reserve_stdout
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.evaluate.clients import program_client


def run_once(program: str, text: str, options: dict[str, Any], node: MeshConnection) -> None:
    """Call a program and print the response as JSON. options: as for POST /evaluate."""
    from meshnode.evaluation.datasets.json_reader import STRICT

    try:
        inputs = STRICT.decode(sys.stdin.read() if text == "-" else text)
    except ValueError, RecursionError:
        inputs = None
    if not isinstance(inputs, dict):
        raise click.BadParameter("""expected a JSON object, such as '{"question": "Why?"}'""", param_hint="--input")
    state, timeout_s = options.get("state"), options.get("task_timeout_s")
    reserve_stdout()
    print_json(program_client(node).call(program, inputs, state, timeout_s))
