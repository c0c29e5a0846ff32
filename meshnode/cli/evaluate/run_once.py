"""`run --input`: call a program once and print its prediction."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from meshnode.cli.common.output import print_json, print_status, reserve_stdout
from meshnode.cli.connection.http_client import post, program_path

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

WAIT_S = 3600.0  # the node enforces the program's timeout; this one only guards against a hung node


def run_once(program: str, text: str, options: dict[str, Any], *, node: str | None, config: Config | None) -> None:
    """Call a program and print the response as JSON.

    options: as for POST /evaluate. config: the configuration of a temporary node, if one is used.
    """
    from meshnode.evaluation.datasets.json_reader import STRICT

    try:
        inputs = STRICT.decode(sys.stdin.read() if text == "-" else text)
    except (ValueError, RecursionError):
        inputs = None
    if not isinstance(inputs, dict):
        raise click.BadParameter("""expected a JSON object, such as '{"question": "Why?"}'""", param_hint="--input")
    state, timeout_s = options.get("state"), options.get("task_timeout_s")
    reserve_stdout()
    if config is not None:
        print_json(_call_in_process(program, inputs, state, timeout_s, config))
        return
    path, body = (program_path(program), inputs)
    if state is not None:
        path, body = f"{path}/preview", {"inputs": inputs, "state": state}
    query = "" if timeout_s is None else f"?timeout_s={timeout_s}"
    response = post(node, path + query, body, timeout_s=WAIT_S + (timeout_s or 0.0))
    for warning in response.pop("warnings", ()):
        print_status(f"warning: {warning}")
    print_json(response)


def _call_in_process(program: str, inputs: dict[str, Any], state: Any, timeout_s: float | None, config: Config) -> Any:
    from meshnode.cli.connection.temporary_node import run_temporary_node
    from meshnode.core.logs import configure_logs
    from meshnode.core.runtime.event_loop import run
    from meshnode.evaluation.table_export import plain

    async def call() -> Any:
        async with run_temporary_node(config) as node:
            response = await node.programs.call(program, inputs, state=state, timeout_s=timeout_s)
            return plain(response._asdict())

    configure_logs(config.log_level)
    return run(call())
