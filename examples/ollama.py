"""Serves SmolLM2 as "small" from an Ollama server of its own, which leaves your Ollama's models alone.

    python -m examples.ollama --port 11500     # prints http://127.0.0.1:11500/v1 when ready; needs no GPU

The weights are those of llama.py. --fetch only downloads them.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import httpx

from examples import llama
from examples.llama import Failed

NAME = "small"
NO_SERVER = "Ollama is not installed; see https://ollama.com/download"
START_S = 120.0


def program() -> str | None:
    """Find ollama on PATH or next to the interpreter, where `make llm` installs it."""
    return shutil.which("ollama") or shutil.which("ollama", path=str(Path(sys.executable).parent))


def missing() -> str | None:
    """Return why the model cannot be served yet, or None if it can. Does not use the network."""
    if program() is None:
        return NO_SERVER
    return None if llama.file_of().exists() else "SmolLM2 is not downloaded; run `python -m examples.ollama --fetch`"


@contextlib.contextmanager
def running(home: Path, port: int, *, context_tokens: int = 4096) -> Iterator[str]:
    """Run Ollama for the duration of the block, and yield its base URL. home: holds its models. Raises Failed."""
    if (ollama := program()) is None:
        raise Failed(NO_SERVER)
    address = f"127.0.0.1:{port}"
    environment = {name: value for name, value in os.environ.items() if not name.startswith("OLLAMA_")}
    environment |= {"HOME": str(home), "OLLAMA_HOST": address, "OLLAMA_NO_CLOUD": "1"}
    environment |= {"OLLAMA_CONTEXT_LENGTH": str(context_tokens), "NO_PROXY": "127.0.0.1"}
    with (home / "ollama.log").open("ab") as log:
        server = subprocess.Popen([ollama, "serve"], env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        if not _wait_for_models(server, address, home / "ollama.log"):
            # One thread, because more would contend on a busy machine.
            (home / "Modelfile").write_text(f'FROM "{llama.fetch()}"\nPARAMETER num_thread 1\n')
            done = subprocess.run([ollama, "create", NAME], env=environment, cwd=home, capture_output=True, text=True)
            if done.returncode:
                raise Failed(f"Ollama could not import the model: {done.stderr.strip()[-300:]}")
        yield f"http://{address}/v1"
    finally:
        server.terminate()
        server.wait()


def _wait_for_models(server: subprocess.Popen[bytes], address: str, log: Path) -> bool:
    """Wait for the server to respond, and return whether it has any model."""
    deadline = time.monotonic() + START_S
    while server.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(httpx.TransportError):
            return bool(httpx.get(f"http://{address}/api/tags", trust_env=False).json()["models"])
        time.sleep(0.05)
    raise Failed(f"Ollama failed to start: {log.read_text(errors='replace').strip()[-300:]}")


def main() -> None:
    """Run the command-line interface."""
    parser = argparse.ArgumentParser(description="Serve a small language model with Ollama.")
    parser.add_argument("--port", type=int, default=0, help="port to listen on; 0 picks a free one [0]")
    parser.add_argument("--fetch", action="store_true", help="download the model and exit")
    parser.add_argument("--ready-file", type=Path, metavar="FILE", help="write the URL to this file when ready")
    arguments = parser.parse_args()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: sys.exit())
    try:
        if arguments.fetch:
            llama.fetch()
            return
        with tempfile.TemporaryDirectory() as home, running(Path(home), arguments.port or llama.free_port()) as base:
            llama.announce(base, arguments.ready_file)
            signal.pause()
    except Failed as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
