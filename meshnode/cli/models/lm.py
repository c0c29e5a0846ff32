"""The `lm serve` command, which runs the embedded model behind an OpenAI-compatible server."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from meshnode.errors import ConfigError

PATH = click.Path(path_type=Path)


@click.group()
def lm() -> None:
    """Run the embedded model, for tests and experiments.

    It is not a language model: it answers from the nearest example in the prompt.
    """


@lm.command()
@click.option("--host", metavar="ADDR", default="127.0.0.1", help="The address to listen on [127.0.0.1].")
@click.option("--port", metavar="N", type=click.IntRange(0, 65535), default=0, help="The port; 0 picks a free one [0].")
@click.option(
    "--latency", "latency_s", metavar="S", type=float, default=0.0, help="The delay before each response, in seconds."
)
@click.option(
    "--jitter",
    "jitter_s",
    metavar="S",
    type=float,
    default=0.0,
    help="The maximum random variation of the latency, in seconds.",
)
@click.option("--rate", metavar="R", type=float, help="Return 429 above this many requests per second.")
@click.option("--burst", metavar="N", type=int, help="The burst size for --rate.")
@click.option("--max-concurrent", metavar="N", type=int, help="Return 429 above this many concurrent requests.")
@click.option(
    "--failure-rate", metavar="P", type=float, default=0.0, help="Return 500 for this fraction of requests, 0 to 1."
)
@click.option("--seed", metavar="N", type=int, default=0, help="The random seed for jitter and failures.")
@click.option("--model", metavar="NAME", default="tiny", help="The model's name.")
@click.option("--key-file", metavar="FILE", type=PATH, help="A file with the API key that clients must send.")
@click.option("--ready-file", metavar="FILE", type=PATH, help='Write {"base", "pid"} to this file when ready.')
def serve(host: str, port: int, key_file: Path | None, ready_file: Path | None, **behavior: Any) -> None:
    """Serve the embedded model until SIGTERM or Ctrl-C.

    It prints its address.
    """
    from meshnode.models.embedded.rate_limits import Settings
    from meshnode.models.embedded.server import run_server

    key = None if key_file is None else _read_key(key_file)
    run_server(host, port, Settings(key=key, **behavior), ready_file=ready_file)


def _read_key(path: Path) -> str:
    from meshnode.core.text.text_files import read_text

    key = read_text(path, called="--key-file").strip()
    if not key:
        raise ConfigError(f"--key-file {path} is empty; put the key into it")
    return key
