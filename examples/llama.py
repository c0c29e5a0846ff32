"""A real language model on this machine: SmolLM2, 135 million parameters, served by llama.cpp's own server.

    pip install '.[llama]'                   # and llama.cpp: brew, winget, conda-forge and Nix have it
    python -m examples.llama --port 8000     # prints http://127.0.0.1:8000/v1 once it serves; needs no GPU
    meshnode start --model small=http://127.0.0.1:8000/v1

The first start fetches the model from Hugging Face's hub, 270 MB. --model names another one there, a folder, or a .gguf
file. The server speaks the interfaces of OpenAI and Anthropic, and streams some 25 words a second or more. What it says
is English, and often untrue: it is there to try the mesh with, not to ask.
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

from meshnode.core.host.node_registry import cache_dir

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
NO_SERVER = "llama.cpp is not installed; see https://github.com/ggml-org/llama.cpp/blob/master/docs/install.md"
START_S = 60.0
ATTEMPTS = 5
#: Four calls at once, of 4,096 tokens each. More threads than one would spin against each other on a busy machine.
SETTINGS = ["--parallel", "4", "--ctx-size", "16384", "--threads", "1", "--embeddings", "--pooling", "mean"]


class Failed(Exception):
    """There is no model, or it does not serve; the message says what to do."""


def missing(model: str = MODEL) -> str | None:
    """What this machine lacks to serve the model at once; None if nothing. Asks nobody."""
    if _program() is None:
        return NO_SERVER
    if not _file(model).exists():
        return "SmolLM2 is not here; `python -m examples.llama --fetch` fetches it"
    return None


def fetch(model: str = MODEL) -> Path:
    """The model's file; fetched and converted if it was not yet, a folder each time. Raises Failed."""
    file = _file(model)
    if not file.exists() or Path(model).is_dir():
        if importlib.util.find_spec("gguf") is None or importlib.util.find_spec("huggingface_hub") is None:
            raise Failed("what reads models is not installed: pip install '.[llama]'")
        from examples import weights

        try:
            weights.fetch(model, file)
        except weights.Unfit as error:
            raise Failed(str(error)) from None
    return file


def serve(file: Path, port: int, *, key: str | None = None, ready_file: Path | None = None) -> None:
    """Serve until SIGTERM or Ctrl-C; print the address once the model is loaded. Raises Failed.

    ready_file: written, whole, at the same time: {"base": the address}.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: sys.exit())
    with _server(file, port, key) as address:
        base = f"{address}/v1"
        sys.stdout.write(f"{base}\n")
        sys.stdout.flush()
        if ready_file is not None:
            partial = ready_file.with_name(ready_file.name + ".partial")
            partial.write_text(json.dumps({"base": base}))
            partial.replace(ready_file)
        signal.pause()


def _program() -> str | None:
    """The server; `make llm` puts one beside Python where there is no other."""
    return shutil.which("llama-server") or shutil.which("llama-server", path=str(Path(sys.executable).parent))


def _file(model: str) -> Path:
    """Where the model lies, or will."""
    if model.endswith(".gguf"):
        return Path(model)
    name = Path(model).resolve().name if Path(model).is_dir() else model.replace("/", "--")
    return cache_dir() / "models" / f"{name}.gguf"


@contextlib.contextmanager
def _server(file: Path, port: int, key: str | None) -> Iterator[str]:
    """The server at the address that this gives, while the block lasts."""
    program = _program()
    if program is None:
        raise Failed(NO_SERVER)
    command = [program, "--model", str(file), "--alias", file.stem, *SETTINGS, *(["--api-key", key] if key else [])]
    with tempfile.TemporaryFile() as log:
        for _ in range(1 if port else ATTEMPTS):  # a free port may be taken before the server has it
            chosen = port or _free_port()
            server = subprocess.Popen(
                [*command, "--host", "127.0.0.1", "--port", str(chosen)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
            try:
                if _answers(server, f"http://127.0.0.1:{chosen}"):
                    yield f"http://127.0.0.1:{chosen}"
                    return
            finally:
                server.terminate()
                server.wait()
        log.seek(0)
        said = log.read().decode(errors="replace").strip().splitlines()
        # It may end before all it had to say is written; what it complained of in an earlier attempt tells more.
        said = [line for line in said if " E " in line] or said
        raise Failed("\n".join(["llama.cpp's server does not serve; it said last:", *said[-5:]]))


def _answers(server: subprocess.Popen[bytes], address: str) -> bool:
    """Whether it does, once it has loaded the model."""
    deadline = time.monotonic() + START_S
    while server.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(httpx.TransportError):
            if httpx.get(f"{address}/health", trust_env=False).is_success:
                return True
        time.sleep(0.05)
    return False


def _free_port() -> int:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        return int(taken.getsockname()[1])


def main() -> None:
    """As the command line says."""
    parser = argparse.ArgumentParser(description="Serve a small language model to try the mesh with.")
    parser.add_argument("--port", type=int, default=0, help="0 takes a free one [0]")
    parser.add_argument("--key", help="what requests must bear")
    parser.add_argument("--model", default=MODEL, help=f"a name on the hub, a folder, or a .gguf file [{MODEL}]")
    parser.add_argument("--fetch", action="store_true", help="only fetch the model, for later")
    parser.add_argument("--ready-file", type=Path, metavar="FILE", help="written once it serves, with its address")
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
