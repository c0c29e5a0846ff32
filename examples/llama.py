"""Serves SmolLM2 (135 million parameters) locally with llama.cpp.

    pip install '.[llama]'                   # get llama.cpp from brew, winget, conda-forge or Nix
    python -m examples.llama --port 8000     # prints http://127.0.0.1:8000/v1 when ready; needs no GPU
    meshnode start --model small=http://127.0.0.1:8000/v1

The first start downloads 270 MB from the Hugging Face Hub. --model accepts another Hub model, a folder or a .gguf file.
The server supports the OpenAI and Anthropic APIs and streams about 25 words per second or more. The model is often
wrong; use it only to try out the mesh.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import json
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import httpx

from meshnode.core.host.user_directories import cache_dir

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
NO_SERVER = "llama.cpp is not installed; see https://github.com/ggml-org/llama.cpp/blob/master/docs/install.md"
START_S = 60.0
ATTEMPTS = 5
#: Four concurrent requests of 4,096 tokens each. One thread, because more would contend on a busy machine.
SETTINGS = ["--parallel", "4", "--ctx-size", "16384", "--threads", "1", "--embeddings", "--pooling", "mean"]


class Failed(Exception):
    """The model is unavailable or its server failed to start."""


def missing(model: str = MODEL) -> str | None:
    """Return why the model cannot be served yet, or None if it can. Does not use the network."""
    if _program() is None:
        return NO_SERVER
    if not file_of(model).exists():
        return "SmolLM2 is not downloaded; run `python -m examples.llama --fetch`"
    return None


def fetch(model: str = MODEL) -> Path:
    """Return the GGUF file, downloading it if needed. A folder is always reconverted. Raises Failed."""
    file = file_of(model)
    if not file.exists() or Path(model).is_dir():
        if importlib.util.find_spec("gguf") is None or importlib.util.find_spec("huggingface_hub") is None:
            raise Failed("model conversion dependencies are missing: pip install '.[llama]'")
        from examples import weights

        try:
            weights.fetch(model, file)
        except weights.Unfit as error:
            raise Failed(str(error)) from None
    return file


def serve(file: Path, port: int, *, key: str | None = None, ready_file: Path | None = None) -> None:
    """Serve until SIGTERM or Ctrl-C; print the URL once the model is loaded. Raises Failed.

    ready_file: receives {"base": URL} atomically when the server is ready.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: sys.exit())
    with _server(file, port, key) as address:
        announce(f"{address}/v1", ready_file)
        signal.pause()


def announce(base: str, ready_file: Path | None) -> None:
    """Print a server's URL, and write it to the ready file."""
    sys.stdout.write(f"{base}\n")
    sys.stdout.flush()
    if ready_file is not None:
        partial = ready_file.with_name(ready_file.name + ".partial")
        partial.write_text(json.dumps({"base": base}))
        partial.replace(ready_file)


def _program() -> str | None:
    """Find llama-server on PATH or next to the interpreter, where `make llm` installs it."""
    return shutil.which("llama-server") or shutil.which("llama-server", path=str(Path(sys.executable).parent))


def file_of(model: str = MODEL) -> Path:
    """Return the model's GGUF path, which may not exist yet."""
    if model.endswith(".gguf"):
        return Path(model)
    name = Path(model).resolve().name if Path(model).is_dir() else model.replace("/", "--")
    return cache_dir() / "models" / f"{name}.gguf"


@contextlib.contextmanager
def _server(file: Path, port: int, key: str | None) -> Iterator[str]:
    """Run the server for the duration of the block and yield its address."""
    program = _program()
    if program is None:
        raise Failed(NO_SERVER)
    command = [program, "--model", str(file), "--alias", file.stem, *SETTINGS, *(["--api-key", key] if key else [])]
    with tempfile.TemporaryFile() as log:
        for _ in range(1 if port else ATTEMPTS):  # another process may bind the port first
            chosen = port or free_port()
            server = subprocess.Popen(
                [*command, "--host", "127.0.0.1", "--port", str(chosen)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
            try:
                if _wait_healthy(server, f"http://127.0.0.1:{chosen}"):
                    yield f"http://127.0.0.1:{chosen}"
                    return
            finally:
                server.terminate()
                server.wait()
        log.seek(0)
        lines = log.read().decode(errors="replace").strip().splitlines()
        # The server may exit before flushing its log, so prefer error lines from any attempt.
        lines = [line for line in lines if " E " in line] or lines
        raise Failed("\n".join(["llama-server failed to start; last output:", *lines[-5:]]))


def _wait_healthy(server: subprocess.Popen[bytes], address: str) -> bool:
    """Wait for the server to load the model; return whether it became healthy."""
    deadline = time.monotonic() + START_S
    while server.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(httpx.TransportError):
            if httpx.get(f"{address}/health", trust_env=False).is_success:
                return True
        time.sleep(0.05)
    return False


def free_port() -> int:
    """Return a loopback port that is free at the moment."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        return int(taken.getsockname()[1])


def main() -> None:
    """Run the command-line interface."""
    parser = argparse.ArgumentParser(description="Serve a small language model to try the mesh with.")
    parser.add_argument("--port", type=int, default=0, help="port to listen on; 0 picks a free one [0]")
    parser.add_argument("--key", help="API key that clients must send")
    parser.add_argument("--model", default=MODEL, help=f"a name on the hub, a folder, or a .gguf file [{MODEL}]")
    parser.add_argument("--fetch", action="store_true", help="download the model and exit")
    parser.add_argument("--ready-file", type=Path, metavar="FILE", help="write the URL to this file when ready")
    arguments = parser.parse_args()
    try:
        if _program() is None:
            raise Failed(NO_SERVER)
        file = fetch(arguments.model)
        if not arguments.fetch:
            serve(file, arguments.port, key=arguments.key, ready_file=arguments.ready_file)
    except Failed as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
