"""Runs the notebook `argv[1]` and writes the executed copy to `argv[2]`, after every cell and at the end.

This is a script for the project's interpreter, so it imports nothing of meshnode.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
import tempfile
from pathlib import Path
from typing import Any

import nbformat
from jupyter_client.kernelspec import KernelSpecManager
from jupyter_client.manager import AsyncKernelManager
from nbclient import NotebookClient
from nbclient.exceptions import CellExecutionError, DeadKernelError

_COLOR = re.compile(r"\x1b\[[\d;]*m")
_END_OF_FILE = "\x04"  # ipykernel raises EOFError for it


class _StreamingClient(NotebookClient):
    """Connects the cells to this process's standard streams."""

    async def async_execute_cell(self, *args: Any, **kwargs: Any) -> Any:
        assert self.kc is not None
        self.kc.allow_stdin = True
        replying = asyncio.create_task(_reply_to_prompts(self.kc))
        try:
            return await super().async_execute_cell(*args, **kwargs)
        finally:
            replying.cancel()

    def output(self, outs: Any, msg: dict[str, Any], display_id: str | None, cell_index: int) -> Any:
        content = msg["content"]
        if msg["msg_type"] == "stream":
            (sys.stderr if content["name"] == "stderr" else sys.stdout).write(content["text"])
        elif msg["msg_type"] == "error":
            sys.stderr.write(_COLOR.sub("", "\n".join(content["traceback"])) + "\n")
        elif text := content.get("data", {}).get("text/plain"):
            sys.stdout.write(f"{text}\n")
        return super().output(outs, msg, display_id, cell_index)


async def _reply_to_prompts(kernel: Any) -> None:
    """Give each call of `input` or `getpass` the next line of stdin."""
    while request := await kernel.get_stdin_msg():
        sys.stdout.write(f"{request['content']['prompt']}\n")
        line = sys.stdin.readline()
        kernel.input(line.removesuffix("\n") if line else _END_OF_FILE)


def main(source: Path, target: Path) -> int | str:
    """Return the exit code, or an error message."""
    try:
        data = source.read_bytes()
        notebook = nbformat.reads(data.decode(json.detect_encoding(data)), as_version=4)
    except (OSError, ValueError, AttributeError, nbformat.ValidationError) as error:
        return f"{source} is not a readable notebook: {error}"
    for cell in notebook.cells:
        if cell.cell_type == "code":  # or the cells after a failure would show an earlier run's output
            cell.outputs, cell.execution_count = [], None
            cell.source = cell.source.replace("\r\n", "\n")  # for %%bash

    def save(**_: object) -> None:
        pending = target.with_name(f".{target.name}.tmp")
        nbformat.write(notebook, pending)
        os.replace(pending, target)

    with tempfile.TemporaryDirectory() as private:
        # Without kernel folders, "python3" is this interpreter, whichever kernels the host or the notebook names.
        manager = AsyncKernelManager(kernel_name="python3", kernel_spec_manager=KernelSpecManager(kernel_dirs=[]))
        if len(private) < 80:  # a socket's path is limited to about 100 bytes
            manager.transport, manager.ip = "ipc", os.path.join(private, "kernel")
        client = _StreamingClient(
            notebook,
            km=manager,
            startup_timeout=300,
            resources={"metadata": {"path": str(source.absolute().parent)}},
            on_cell_executed=save,
        )
        try:
            client.execute(cleanup_kc=True)
        except CellExecutionError:
            return 1
        except DeadKernelError:
            return "the notebook's kernel died"
        finally:
            save()
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), Path(sys.argv[2])))
