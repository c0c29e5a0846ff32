"""The `ask` command, which sends a prompt to a mesh model and streams the response."""

from __future__ import annotations

import os
import sys
from typing import Any

import click

from meshnode.cli.common.options import json_option
from meshnode.cli.common.output import print_json
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.mesh_connection import MeshConnection

SILENCE_TIMEOUT_S = 600.0  # a model server may have a queue


@click.command()
@click.argument("model")
@click.argument("question", required=False)
@click.option("--system", metavar="TEXT", help="The system prompt.")
@click.option("--max-tokens", metavar="N", type=click.IntRange(1), help="The maximum response length, in tokens.")
@click.option(
    "--temperature",
    metavar="T",
    type=click.FloatRange(0.0),
    help="The sampling temperature; 0 gives the most likely response.",
)
@mesh_options
@json_option
def ask(
    model: str, question: str | None, system: str | None, node: MeshConnection, as_json: bool, **sampling: float | None
) -> None:
    """Send a prompt to a model in the mesh.

    The response is streamed. QUESTION defaults to standard input.
    """
    from meshnode.cli.models.ask_progress import with_wait_reports
    from meshnode.cli.models.ask_stream import events_of
    from meshnode.cli.models.commands import with_model_key

    typed = None if question in (None, "-") else _require_question(str(question), model)
    found = with_model_key(node.any_node())
    content = typed or _require_question(sys.stdin.read(), model)
    messages = [{"role": "system", "content": system}] if system else []
    body = {
        "model": model,
        "messages": [*messages, {"role": "user", "content": content}],
        "stream": True,
        "stream_options": {"include_usage": True},
        **{name: value for name, value in sampling.items() if value is not None},
    }
    answer, usage = "", None
    try:
        for event in with_wait_reports(found, model, events_of(found, body, silence_s=SILENCE_TIMEOUT_S)):
            usage = event.get("usage") or usage
            text = _text(event)
            answer += text
            if not as_json and text:
                sys.stdout.write(_plain(text) if sys.stdout.isatty() else text)
                sys.stdout.flush()
    except BaseException:
        if not as_json and answer and not answer.endswith("\n") and _shares_stderr():
            sys.stdout.write("\n")
            sys.stdout.flush()
        raise
    if as_json:
        print_json({"model": model, "answer": answer, "usage": usage})
    elif not answer.endswith("\n"):
        sys.stdout.write("\n")


def _require_question(question: str, model: str) -> str:
    """Return the question, rejecting an empty one because it would still be billed."""
    if not question.strip():
        raise click.UsageError(f'no question given; write for example: meshnode ask {model} "Why is the sky blue?"')
    return question


def _shares_stderr() -> bool:
    """Return whether stdout and stderr share a terminal or file."""
    try:
        return sys.stdout.isatty() or os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    except OSError, ValueError:
        return False


def _text(event: dict[str, Any]) -> str:
    return "".join(choice.get("delta", {}).get("content") or "" for choice in event.get("choices") or ())


def _plain(text: str) -> str:
    """Remove terminal control characters."""
    return "".join(letter for letter in text if letter.isprintable() or letter in "\n\t")
