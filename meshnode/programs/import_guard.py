"""Guards against a script running its main code while it is imported as an app."""

from __future__ import annotations

from pathlib import Path

from meshnode.errors import AppError

#: Paths of the scripts that are loaded now, the innermost last.
loading_files: list[str] = []


def refuse_while_loading(what: str) -> None:
    """Raise AppError if a script is currently being imported as an app."""
    if loading_files:
        raise AppError(
            f"{Path(loading_files[-1]).name} would {what} each time that a worker loads it; "
            'move its top-level code under `if __name__ == "__main__":`'
        )


def is_unguarded(location: str) -> bool:
    """Whether the app is a script that would connect to a mesh again on every import."""
    file = Path(location.rpartition(":")[0])
    try:
        source = file.read_text(errors="replace") if file.suffix == ".py" else ""
    except OSError:
        return False
    return ("connect(" in source or "Node(" in source) and "__main__" not in source
