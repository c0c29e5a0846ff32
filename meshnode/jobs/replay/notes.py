"""The folder through which a job's Python reports to its gateway, and gets the choices of earlier attempts.

The hooks append JSON lines to the file `notes`:

    ["code", CODE]                                                  a random code of this attempt, which is not stored
    ["choice", "seed", SITE, VALUE]                                 adds to the choices of a site in the script
    ["choice", "order", SITE, POSITION, VALUE]                      replaces them from that position on
    ["warning", TEXT]                                               a warning that the hooks have printed
    ["hooked port", PORT]                                           the local port of a hooked client's connection
    ["connection", ADDRESS, PORT]                                   the server of any other connection of Python
    ["baml", PID]                                                   a process has loaded BAML, whose client is compiled
    ["cache hit"]                                                   DSPy's disk cache has served an entry from earlier

Choices are stored in the run's copies, and each later attempt finds them in a JSON file named after their kind.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.run_warnings import current_warnings
from meshnode.detached.chunks import read_part
from meshnode.errors import StorageError
from meshnode.jobs.attempt import Attempt
from meshnode.jobs.parts import CHOICE_PAGES, LOG_PAGES
from meshnode.jobs.replay.own_values import OwnValue, OwnValues
from meshnode.storage.copies import Part

NOTES_VARIABLE = "_MESHNODE_JOB_NOTES"
MAX_CONNECTION_NOTES = 1 << 16  # of each kind
PAGE_BYTES = 16 << 10
MAX_READ_BYTES = 4 << 20  # of new notes; a script that floods the file loses the older ones


async def choice_pages(part: Callable[[int], Awaitable[bytes | None]]) -> list[Part]:
    """Return the parts that hold a job's choices. part: reads one."""
    pages: list[Part] = []
    while (number := CHOICE_PAGES + len(pages)) < LOG_PAGES and (data := await part(number)) is not None:
        pages.append(Part(number, data))
    return pages


class Notes:
    """One attempt's notes. environment: the variable that directs the hooks here."""

    def __init__(self, attempt: Attempt) -> None:
        self.own_values = OwnValues(attempt.folders)
        self.environment: dict[str, str] = {}
        self.hooked_ports: set[int] = set()
        self.other_servers: set[tuple[str, int]] = set()
        self.baml_processes: set[int] = set()
        self.cache_hits = 0
        self._attempt = attempt
        self._file: int | None = None
        self._offset = 0
        self._warnings = current_warnings()
        self._page = Part(CHOICE_PAGES, b"")
        self._changed: dict[int, Part] = {}

    async def open(self, *, has_legacy_rows: bool) -> None:
        """Create the folder. Raises StorageError."""
        if (folder := self._attempt.notes) is None:
            return
        pages = await choice_pages(partial(read_part, partial(self._attempt.store.read, self._attempt.run_id)))
        self._page = pages[-1] if pages else self._page
        try:
            self._file = await asyncio.to_thread(_create, folder, pages, has_legacy_rows)
        except OSError as error:
            raise StorageError(f"cannot write the job's files: {error.strerror}") from None
        self.environment = {NOTES_VARIABLE: str(folder)}

    @property
    def has_reports(self) -> bool:
        """Whether any Python has run with the hooks, as of the last notes that were read."""
        return self._offset > 0

    def close(self) -> None:
        """Read the last notes, and stop."""
        self.update()
        if self._file is not None:
            os.close(self._file)
            self._file = None

    def mask(self, body: bytes) -> tuple[bytes, list[OwnValue]]:
        """Mask the values that the attempt has made up so far; see `OwnValues.mask`."""
        self.update()
        return self.own_values.mask(body)

    def update(self) -> None:
        """Read the new notes. A hook writes a value before the script can send it."""
        if self._file is None or (size := os.fstat(self._file).st_size) <= self._offset:
            return
        start = max(self._offset, size - MAX_READ_BYTES)
        data = os.pread(self._file, size - start, start)
        self._offset = start + data.rfind(b"\n") + 1
        self.add(data)

    def add(self, data: bytes) -> None:
        """Apply lines of notes."""
        for line in data.split(b"\n")[:-1]:
            with suppress(*UNDECODABLE):
                match msgspec.json.decode(line):
                    case ["code", str(code)]:
                        self.own_values.add_code(code)
                    case ["warning", str(text)]:
                        self._warnings.add(text, is_shown=True)
                    case ["hooked port", int(port)] if len(self.hooked_ports) < MAX_CONNECTION_NOTES:
                        self.hooked_ports.add(port)
                    case ["connection", str(address), int(port)] if len(self.other_servers) < MAX_CONNECTION_NOTES:
                        self.other_servers.add((address, port))
                    case ["baml", int(pid)] if len(self.baml_processes) < MAX_CONNECTION_NOTES:
                        self.baml_processes.add(pid)
                    case ["cache hit"]:
                        self.cache_hits += 1
                    case ["choice", "seed", str(), int()] | ["choice", "order", str(), int(), [int(), float()]]:
                        self._add_choice(line + b"\n")

    def take_parts(self) -> list[Part]:
        """Return the pages of choices that have changed since the last call."""
        self.update()
        changed, self._changed = self._changed, {}
        return list(changed.values())

    def _add_choice(self, line: bytes) -> None:
        number, data = self._page.number, self._page.data + line
        if len(data) > PAGE_BYTES:
            number, data = number + 1, line
        if number < LOG_PAGES and len(data) <= PAGE_BYTES:
            self._page = self._changed[number] = Part(number, data)


def _create(folder: Path, pages: list[Part], has_legacy_rows: bool) -> int:
    """Write the recorded choices, and return the descriptor of the empty notes."""
    choices: dict[str, dict[str, list[Any]]] = {"order": {}, "seed": {}}
    for line in b"".join(page.data for page in pages).splitlines():
        _, kind, site, *position, value = json.loads(line)
        made = choices[kind].setdefault(site, [])
        made[position[0] if position else len(made) :] = [value]
    if has_legacy_rows:
        choices["seed"]["legacy"] = []
    folder.mkdir(mode=0o700)
    for kind, sites in choices.items():
        (folder / kind).write_text(json.dumps(sites))
    return os.open(folder / "notes", os.O_RDONLY | os.O_CREAT, 0o600)
