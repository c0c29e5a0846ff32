"""Input files that a command's flags name."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

if TYPE_CHECKING:
    from meshnode.core.config.node import Config
    from meshnode.errors import MeshError


class _ExpandedPath(click.Path):
    """A path type that expands `~`, which the shell does not do after `--flag=`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        from meshnode.core.text.text_files import path_of

        return super().convert(path_of(value), param, ctx)


FILE = _ExpandedPath(path_type=Path)


def config_files(config: Config) -> list[Path | None]:
    """Return the configuration file and the files that its settings refer to."""
    from meshnode.core.config.sources import find_file

    return [find_file(None), *(value for _, value in config if isinstance(value, Path))]


def read_state(path: Path, label: str, error: type[MeshError]) -> dict[str, Any]:
    """Read a state's file, and warn of edits here, because a node sees only its content. Raises `error`."""
    from meshnode.cli.common.warning_output import warn_of_input
    from meshnode.core.run_warnings import listen_for_warnings
    from meshnode.errors import InvalidInput
    from meshnode.evaluation.state_loading import state_as_json

    content = read_object(path, label, error)
    with listen_for_warnings(warn_of_input), suppress(InvalidInput):  # the run rejects an invalid state
        state_as_json(path if path.is_file() else content)  # a pipe can be read only once
    return content


def read_object(path: Path, label: str, error: type[MeshError]) -> dict[str, Any]:
    """Read a JSON object, such as a program's state, from a file. Raises `error`."""
    from meshnode.core.text.text_files import read_text
    from meshnode.evaluation.datasets.json_reader import STRICT

    try:
        value = STRICT.decode(read_text(path, called=label, error=error))
    except (ValueError, RecursionError) as problem:
        raise error(f"{label} {path}: {problem}; it must hold one JSON object") from None
    if not isinstance(value, dict):
        raise error(f"{label} {path} does not hold a JSON object")
    return value
