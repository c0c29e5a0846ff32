"""Warns when nodes run a different app version than this process.

A node's version (`code_version`) covers everything its workers import. This process imports more, so it follows the
imports from the app module. Imports can be dynamic, so a mismatch is confirmed in a subprocess that loads only the app.
"""

from __future__ import annotations

import ast
import importlib.util
import math
import os
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from types import ModuleType

from meshnode.core.logs import get_logger
from meshnode.programs.app import App, load_app
from meshnode.programs.app_import import MAIN_AGAIN
from meshnode.workers.code_version import is_user_code, loaded_version, source_of

log = get_logger("meshnode")

LOADS_WITHIN_S = 120.0
_CHECK_SCRIPT = (
    "import sys; from meshnode.workers.deploy.version_check import print_versions as main; main(sys.argv[1])"
)


def warn_of_version_mismatch(app: App, program: str, theirs: Mapping[str, Sequence[str]]) -> None:
    """Warn, from a background thread, about nodes with another version. theirs: node names by version."""
    location = app.location
    if not theirs or location is None or not theirs.keys() - _versions(_imported_from(location), location):
        return

    def confirm() -> None:
        path = os.pathsep.join(filter(None, sys.path))
        command = [sys.executable, "-c", _CHECK_SCRIPT, location]
        try:
            done = subprocess.run(
                command, capture_output=True, text=True, timeout=LOADS_WITHIN_S, env={**os.environ, "PYTHONPATH": path}
            )
        except OSError, subprocess.TimeoutExpired:
            return
        own = set(done.stdout.rpartition("versions ")[2].split())
        others = sorted(name for version in theirs.keys() - own for name in theirs[version])
        if done.returncode == 0 and own and others:
            log.warning(
                f"{program!r} runs from another version of {location} (or of its imports) on {', '.join(others)}; "
                "deploy your version with `meshnode app push`, or reload their files with `meshnode reload --all`"
            )

    threading.Thread(target=confirm, name="meshnode version", daemon=False).start()


def print_versions(location: str) -> None:
    """Load the app and print its possible versions. Runs in a subprocess."""
    load_app(location)
    sys.stdout.write(f"\nversions {' '.join(_versions(dict(sys.modules), location))}\n")


def _versions(modules: dict[str, ModuleType], location: str) -> set[str]:
    """Return the app's versions when loaded by module name and by file path."""
    root = _root_of(location)
    if root not in modules:
        return set()
    others = {name: module for name, module in modules.items() if name != root}
    path = source_of(modules[root])
    names = {root, MAIN_AGAIN, *([path.stem] if path is not None and root == MAIN_AGAIN else [])}
    return {loaded_version(math.inf, {**others, name: modules[root]}) for name in names}


def _root_of(location: str) -> str:
    name = location.rpartition(":")[0]
    return MAIN_AGAIN if name.endswith(".py") else name


def _imported_from(location: str) -> dict[str, ModuleType]:
    """Return the user modules that the app imports, transitively."""
    root = _root_of(location)
    waiting = {root}
    found: dict[str, ModuleType] = {}
    while waiting:
        name = waiting.pop()
        module = sys.modules.get(name) or (sys.modules["__main__"] if name == MAIN_AGAIN else None)
        if module is None or name in found or not is_user_code(name, module):
            continue
        found[name] = module
        waiting |= {name.rpartition(".")[0], *_imports(module)}
    return found


def _imports(module: ModuleType) -> Iterator[str]:
    path = source_of(module)
    if path is None:
        return
    try:
        tree = ast.parse(path.read_bytes())
    except OSError, SyntaxError, ValueError:  # it was changed since it was loaded
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield alias.name
        elif isinstance(node, ast.ImportFrom):
            origin = node.module or ""
            if node.level:
                origin = importlib.util.resolve_name("." * node.level + origin, module.__package__ or "")
            yield origin
            for alias in node.names:
                yield f"{origin}.{alias.name}"
