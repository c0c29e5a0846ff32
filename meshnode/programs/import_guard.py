"""What must not happen while a script is loaded as an app: what the script does when it is run."""

from __future__ import annotations

from pathlib import Path

from meshnode.errors import AppError

#: Paths of the scripts that are loaded now, the innermost last.
loading_files: list[str] = []


def refuse_while_loading(what: str) -> None:
    """Raises AppError if a script is loaded as an app now, and so must not do what a script does."""
    if loading_files:
        raise AppError(
            f"{Path(loading_files[-1]).name} would {what} each time that a worker loads it; "
            'put what the script does below `if __name__ == "__main__":`'
        )
