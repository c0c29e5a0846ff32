"""Follows a command's import statements through its project, without running any of it."""

from __future__ import annotations

import ast
import json
import os
import re
import sys
import warnings
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from pathlib import Path

from meshnode.core.text.text_files import read_leniently

MAX_SOURCE_BYTES = 4 << 20
_STATEMENT = re.compile(r"(?m)^[ \t]*(?:from [\w.]+ )?import [\w., ]*\w")


class Need(IntEnum):
    """How surely a command runs an import."""

    OPTIONAL = 0  # under `try` or `with`
    POSSIBLE = 1  # in a function or a branch
    CERTAIN = 2


@dataclass
class Imports:
    """files: the project's own, by relative path. modules: the top-level names that packages must provide."""

    files: dict[str, Need] = field(default_factory=dict)
    modules: dict[str, Need] = field(default_factory=dict)


def find_imports(root: Path, command: Sequence[str], shipped: Collection[str]) -> Imports:
    """Return the imports of the Python files that a command, or its shell script, names. Blocks."""
    found, text = Imports(), " ".join(command)
    text += "".join(f" {read_source(root / word)}" for word in command[:2] if word.endswith(".sh"))
    named = [root / word for word in re.findall(r"(?<![\w./-])[\w./-]+\.py\b", text)]
    named += [file for name in re.findall(r" -m +([\w.]+)", text) for file in _files_of(f"{name}.__main__", [root])]
    is_script = command[0].endswith((".py", ".ipynb"))
    pending = [(root / command[0], Need.CERTAIN)] if is_script else [(file, Need.POSSIBLE) for file in named]
    search = list(dict.fromkeys([*(file.parent for file, _ in pending), root, root / "src"]))
    while pending:
        file, need = pending.pop()
        if found.files.get(path := os.path.relpath(file, root), -1) >= need:
            continue
        found.files[path] = need
        if path not in shipped:
            continue
        for level, name, inner in _imports_in(_parse(file), need):
            files = _files_of(name, file.parents[level - 1 : level] if level else search)
            pending += [(one, inner) for one in files]
            if not (level or files or (top := name.partition(".")[0]) in sys.stdlib_module_names):
                found.modules[top] = max(inner, found.modules.get(top, inner))
    own = {part for path in shipped if path.endswith(".py") for part in path[:-3].split("/")}
    found.modules |= dict.fromkeys(own & found.modules.keys(), Need.OPTIONAL)  # the script may extend `sys.path`
    return found


def read_source(file: Path) -> str:
    """Return the text of a file, or the code of a notebook."""
    if file.suffix == ".ipynb":
        with suppress(ValueError, LookupError, TypeError, RecursionError):
            cells = json.loads(read_leniently(file))["cells"]
            return "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")
    return read_leniently(file, limit=MAX_SOURCE_BYTES)


def _parse(file: Path) -> list[ast.stmt]:
    """Parse a file. Of one with magics or a newer Python's syntax, parse the import lines, as if in a branch."""
    source = read_source(file)
    with warnings.catch_warnings(action="ignore"), suppress(SyntaxError, ValueError, RecursionError, MemoryError):
        return ast.parse(source).body
    statements = []
    for line in _STATEMENT.findall(source):
        with suppress(SyntaxError):
            statements += ast.parse(f"if True: {line}").body
    return statements


def _imports_in(statements: Sequence[ast.AST], need: Need) -> Iterator[tuple[int, str, Need]]:
    """Yield the number of leading dots, the dotted name and the need of each import."""
    for node in statements:
        if isinstance(node, ast.Import):
            yield from ((0, one.name, need) for one in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.level, f"{node.module or ''}.{one.name}".lstrip("."), need) for one in node.names)
        elif not isinstance(node, ast.expr):
            inner = Need.OPTIONAL if isinstance(node, ast.Try | ast.With) else Need.POSSIBLE
            yield from _imports_in(list(ast.iter_child_nodes(node)), min(need, inner))


def _files_of(name: str, search: Sequence[Path]) -> list[Path]:
    """Return the files that importing a dotted name runs, from the first folder that has any."""
    parts = name.split(".")
    for folder in search:
        stems = (os.path.join(folder, *parts[:count]) for count in range(1, len(parts) + 1))
        if files := [
            Path(one) for stem in stems for one in (f"{stem}.py", f"{stem}/__init__.py") if os.path.isfile(one)
        ]:
            return files
    return []
