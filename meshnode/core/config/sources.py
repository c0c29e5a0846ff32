"""Reads settings from a TOML file and the environment, recording the source of each value.

A setting's variable is its name with the prefix MESHNODE_, such as MESHNODE_PORT. To keep a secret out of the
environment, add the suffix _FILE and name a file: MESHNODE_OTLP_FILE. Unknown names are rejected with a suggestion,
because an ignored typo is noticed too late.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshnode.core.config.flags import flag_name
from meshnode.core.config.models import resolve_paths
from meshnode.core.config.parsing import unquoted, variable_from_file
from meshnode.core.text.suggestions import closest_match
from meshnode.core.text.text_files import path_of
from meshnode.core.text.toml_files import read_toml
from meshnode.errors import ConfigError

if TYPE_CHECKING:
    from pydantic.fields import FieldInfo

PREFIX = "MESHNODE_"
CONFIG_FILE = "MESHNODE_CONFIG_FILE"
#: MESHNODE_ variables that are not node settings.
NON_SETTING_VARIABLES = frozenset(
    {CONFIG_FILE, *(f"{PREFIX}{name}" for name in ("KEEP_DIR", "MESH_DIR", "RUNTIME_DIR", "RUNS", "TLS_CA_FILE"))}
)
#: Container variables (docker/README.md), which may also be set in a node's environment.
_CONTAINER_VARIABLES = frozenset(f"{PREFIX}{name}" for name in ("APP_DIR", "APP_MOUNT", "IMAGE", "KEY", "PAGE_PORT"))
TESTS_PREFIX = "MESHNODE_TEST_"
SYSTEM_FILE = Path("/etc/meshnode/meshnode.toml")


@dataclass(frozen=True, slots=True)
class SourcedValue:
    """A raw value and its source, such as "mesh.toml:3", "MESHNODE_PORT" or "--port"."""

    value: Any
    source: str


def find_file(given: Path | None) -> Path | None:
    """Return the given file, else MESHNODE_CONFIG_FILE (empty: no file), else the user or system file.

    A system file that this user cannot read is another user's, such as a service's, and is skipped.
    """
    if given is not None:
        return path_of(given)
    if (named := os.environ.get(CONFIG_FILE)) is not None:
        return path_of(unquoted(named)) if named else None
    home = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    if os.path.isfile(own := Path(home, "meshnode", "meshnode.toml")):
        return own
    return SYSTEM_FILE if os.path.isfile(SYSTEM_FILE) and os.access(SYSTEM_FILE, os.R_OK) else None


def read_file(path: Path, known: Mapping[str, FieldInfo]) -> dict[str, SourcedValue]:
    """Read the settings in a TOML file. Raises ConfigError naming the file and, if known, the line."""
    text, values = read_toml(path)
    if isinstance(models := values.get("models"), dict):
        values["models"] = resolve_paths(models, path.parent)
    lines = _lines(text)
    locations = {name: f"{path}:{lines[name]}" if name in lines else str(path) for name in values}
    given = {name: SourcedValue(value, locations[name]) for name, value in values.items()}
    for name, one in given.items():
        if name not in known:
            inside = isinstance(one.value, dict) and one.value.keys() <= set(known)
            message = (
                f"put settings at the top level, without [{name}]" if inside else unknown_setting_message(name, known)
            )
            raise ConfigError(f"{one.source}: {message}")
    return given


def read_environment(known: Mapping[str, FieldInfo]) -> dict[str, SourcedValue]:
    """Read the settings in the environment, ignoring empty variables. Raises ConfigError naming the variable."""
    given = {}
    for variable, written in sorted(os.environ.items()):
        value = unquoted(written)
        if not variable.startswith(PREFIX) or variable.startswith(TESTS_PREFIX) or not value:
            continue
        if variable in NON_SETTING_VARIABLES | _CONTAINER_VARIABLES:
            continue
        name = variable.removeprefix(PREFIX).lower()
        if name in known and variable.isupper():
            given[name] = SourcedValue(value, variable)
            continue
        base_name = name.removesuffix("_file")
        if base_name == name or base_name not in known or not variable.isupper():
            variables = [*(PREFIX + one.upper() for one in known), *NON_SETTING_VARIABLES]
            raise ConfigError(f"there is no variable {variable}; did you mean {_nearest(variable, variables)}?")
        if PREFIX + base_name.upper() in os.environ:
            raise ConfigError(f"{variable} and {PREFIX}{base_name.upper()} both set {base_name}; keep one")
        given[base_name] = SourcedValue(variable_from_file(variable, value), variable)
    return given


def unknown_setting_message(name: str, known: Mapping[str, FieldInfo]) -> str:
    """Return the error message for an unknown setting, whose name may be that of a flag."""
    by_flag = {flag_name(setting, field)[2:].replace("-", "_"): setting for setting, field in known.items()}
    nearest = _nearest(name, [*by_flag, *known])
    return f"there is no setting {name!r}; did you mean {nearest if nearest in known else by_flag[nearest]!r}?"


def _nearest(name: str, known: Iterable[str]) -> str:
    """Return the closest known name, ignoring case."""
    candidates = {one.lower(): one for one in known}
    found = closest_match(name.replace("-", "_").lower(), candidates, cutoff=0.0)
    assert found is not None  # any name passes a cutoff of 0
    return candidates[found]


def _lines(text: str) -> dict[str, int]:
    """Return the line number of each top-level setting, found by a best-effort scan."""
    lines: dict[str, int] = {}
    in_table = False
    for number, line in enumerate(text.splitlines(), 1):
        if found := re.match(r"""\s*\[+\s*["']?([\w-]+)""", line):
            in_table = True
        elif in_table or not (found := re.match(r"""\s*["']?([\w-]+)["']?\s*[=.]""", line)):
            continue
        lines.setdefault(found[1], number)
    return lines
