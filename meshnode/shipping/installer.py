"""Builds a virtual environment with uv.

meshnode is not on a public index, so every requirement for it is overridden by a wheel that holds only the metadata of
the node's own installation. `overlay` adds the code.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.metadata
import os
import re
import shutil
import signal
import sys
import zipfile
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from uv import find_uv_bin

from meshnode.core.host.disk_reserve import is_nearly_full
from meshnode.core.text.redaction import hide_in_text
from meshnode.errors import AppError
from meshnode.shipping.disk_cache import run_to_completion
from meshnode.shipping.installer_settings import installer_settings
from meshnode.shipping.overlay import VENV, copy_active_environment, detach_from_checkout
from meshnode.shipping.requirements import Requirements

UNMET = "unmet.txt"  # in an entry that lacks the project's requirements: the reason
_MESSAGE_CHARACTERS = 2_000
_LINE_BYTES = 2**16
_DISK_CHECK_S = 0.1
#: Folders that build backends leave in a checkout, where they would count as a job's results.
_ARTIFACTS = ("build", "*.egg-info", "src/*.egg-info")


async def install(needs: Requirements, entry: Path, downloads: Path, on_output: Callable[[bytes], None]) -> None:
    """Install the requirements into `entry`. downloads: uv's cache. Raises AppError with uv's message."""
    variables, flags = installer_settings(os.environ, has_own_index=needs.has_own_index)
    variables["UV_LINK_MODE"] = "copy"  # NLTK, and so LlamaIndex, refuses to read a file that has several hard links
    uv = _Uv(needs.base, entry, variables | {"UV_CACHE_DIR": str(downloads), "NO_COLOR": "1"}, on_output)
    await uv.run("venv", "--quiet", "--no-project", "--python", needs.python, str(entry / VENV))
    if is_copy := needs.python == needs.active_python:
        await run_to_completion(lambda: copy_active_environment(entry, needs))
    overrides = entry / "overrides.txt"
    extras = f"[{','.join(sorted(needs.meshnode_extras))}]" if needs.meshnode_extras else ""
    wheel = _write_meshnode_wheel(entry, with_dependencies=needs.python != sys.executable)
    overrides.write_text(f"meshnode{extras} @ {wheel.as_uri()}\n")
    python = ["--python", str(entry / VENV / "bin/python")]
    arguments = list(needs.arguments)
    if needs.is_locked:
        # Exported rather than synced, because the lock's URLs would bypass the host's index.
        pins = str(entry / "locked.txt")
        await uv.run("export", "--quiet", "--frozen", *python, "--no-emit-package", "meshnode", "--output-file", pins)
        arguments += ["-r", pins, "--no-sources"]
    # uv splits these options at spaces, which a URL does not have.
    flags += ["--overrides", overrides.as_uri(), "--build-constraints", overrides.as_uri()]
    if listed := [*needs.listed, *needs.extra]:
        arguments += ["-r", str(uv.write("requirements", listed))]
    if needs.constraints:
        arguments += ["--constraints", uv.write("constraints", needs.constraints).as_uri()]
    before = _artifacts(needs.base)
    try:
        is_done = not is_copy and await _install_active_versions(uv, needs, [*python, *flags], arguments)
        if arguments and not is_done:  # uv leaves the copied packages that satisfy the requirements
            await uv.run("pip", "install", *python, *flags, *arguments)
    except AppError as error:
        if not (is_copy and needs.active and needs.active.imported) or needs.extra:
            raise
        (entry / UNMET).write_text(f"the job uses your environment as it is, because {error}")
    finally:
        for artifact in _artifacts(needs.base) - before:
            shutil.rmtree(artifact, ignore_errors=True)
    await run_to_completion(lambda: detach_from_checkout(entry, needs.folder))


async def _install_active_versions(uv: _Uv, needs: Requirements, flags: list[str], arguments: list[str]) -> bool:
    """Install the requirements with the submitter's versions where they fit. Return False if nothing was installed."""
    if needs.active is None or needs.is_locked or not (pins := needs.active.pins()):
        return False
    if not needs.is_declared:
        with contextlib.suppress(AppError):  # one of them may not exist for this platform
            file = uv.write("active", pins.values())  # overrides too, since pip tolerates conflicts
            await uv.run("pip", "install", *flags, *arguments, "-r", str(file), "--overrides", file.as_uri())
            return True
    urls = needs.active.urls
    imported = [pins[name] if name in urls else name for name in needs.active.imported if name in pins]
    attempts = [imported]
    if imported and needs.is_declared:
        attempts.append([])
    for added in attempts:
        # uv prefers the versions in its output file, and changes only those that conflict or are unavailable.
        output = uv.write("preferred", (pin for name, pin in pins.items() if name not in urls))
        wanted = [*arguments, "-r", str(uv.write("imported", added))]
        editable = str(uv.write("editable", ["-e ."]))
        sources = [
            editable if before == "-e" else one for before, one in pairwise(["", *wanted]) if one not in ("-r", "-e")
        ]
        try:
            await uv.run("pip", "compile", "--quiet", *flags, *sources, "--output-file", str(output))
            resolved = uv.write("resolved", re.findall(r"(?m)^[\w.-]+==\S+", output.read_text()))
            await uv.run("pip", "install", *flags, *wanted, "--constraints", resolved.as_uri())
        except AppError:
            if not needs.is_declared:
                raise
        else:
            return True
    return False


@dataclass
class _Uv:
    folder: Path
    target: Path
    variables: dict[str, str]
    on_output: Callable[[bytes], None]

    def write(self, name: str, lines: Iterable[str]) -> Path:
        (file := self.target / f"{name}.txt").write_text("\n".join(lines))
        return file

    async def run(self, *arguments: str) -> None:
        process = await asyncio.create_subprocess_exec(
            find_uv_bin(),
            *arguments,
            cwd=self.folder,
            env=self.variables,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
        assert process.stdout is not None
        output, pending = "", b""
        watcher = asyncio.create_task(self._kill_before_the_disk_is_full(process))
        try:
            while (chunk := await process.stdout.read(_LINE_BYTES)) or pending:
                pending += chunk  # whole lines, so that a secret is never split before it is redacted
                end = pending.rfind(b"\n") + 1 if chunk and len(pending) <= _LINE_BYTES else len(pending)
                if text := hide_in_text(pending[:end].decode(errors="replace")):
                    self.on_output(text.encode())
                output, pending = (output + text)[-_LINE_BYTES:], pending[end:]
            await process.wait()
        finally:
            is_disk_full = watcher.done()
            watcher.cancel()
            if process.returncode is None:
                _kill(process)
                await process.communicate()
        if process.returncode and is_disk_full:
            raise AppError(f"the project's packages could not be installed: free disk space for {self.target.parent}")
        if process.returncode:
            raise AppError(f"the project's packages could not be installed: {_message(output, process.returncode)}")

    async def _kill_before_the_disk_is_full(self, process: asyncio.subprocess.Process) -> None:
        while not is_nearly_full(self.target):  # noqa: ASYNC110 - there is no event for this
            await asyncio.sleep(_DISK_CHECK_S)
        _kill(process)


def _kill(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)


def _message(output: str, code: int) -> str:
    """Return uv's error on one line."""
    starts = [at for mark in ("error:", "\N{MULTIPLICATION SIGN}") if (at := output.find(mark)) >= 0]
    text = " ".join(word for word in output[min(starts, default=0) :].split() if word.strip("\u00d7│├╰─▶"))
    half = _MESSAGE_CHARACTERS // 2
    return (text if len(text) <= 2 * half else f"{text[:half]} … {text[-half:]}") or f"uv exited with code {code}"


def _artifacts(folder: Path) -> set[Path]:
    return {path for pattern in _ARTIFACTS for path in folder.glob(pattern)}


def _write_meshnode_wheel(folder: Path, *, with_dependencies: bool) -> Path:
    """with_dependencies: false if the node's own copies can be used, because the Python version is the same."""
    own = importlib.metadata.distribution("meshnode")
    metadata = ["Metadata-Version: 2.1", "Name: meshnode", f"Version: {own.version}"]
    metadata.append(f"Requires-Python: {own.metadata['Requires-Python']}")
    metadata += [f"Provides-Extra: {name}" for name in own.metadata.get_all("Provides-Extra", [])]
    metadata += [f"Requires-Dist: {one}" for one in own.requires or () if with_dependencies or "extra ==" in one]
    files = {
        "METADATA": "\n".join(metadata) + "\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "entry_points.txt": own.read_text("entry_points.txt") or "",
        "RECORD": "",
    }
    path = folder / f"meshnode-{own.version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for name, text in files.items():
            wheel.writestr(f"meshnode-{own.version}.dist-info/{name}", text)
    return path
