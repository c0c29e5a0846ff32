"""Reads the apps that hosts stored up to 0.9.0, each on its own, as releases for the mesh to adopt.

    DIR/state.json                the current and the previous app
    DIR/pushes.json               the latest push to each set of tags
    DIR/000007-9f2c31d0a4be/      an app's files, named by their digest; older ones stay for paused runs
    DIR/000007-9f2c31d0a4be.json  its manifest

Nothing here changes them, so a host can return to that release until the mesh has adopted its app.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from consensus.machines.releases import Code, Release
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import ConfigError
from meshnode.shipping.bundle import File, file_of
from meshnode.workers.deploy.messages import DEFAULT_APP


class _Deployment(msgspec.Struct):
    folder: str
    digest: str
    sender: str
    at: float


class _State(msgspec.Struct):
    current: _Deployment | None = None
    previous: _Deployment | None = None


class _Push(msgspec.Struct):
    tags: dict[str, str] | None = None
    skip_build: bool = False
    digest: str = ""


class _Pushes(msgspec.Struct):
    pushes: list[_Push] = []


def read_releases(root: Path) -> list[Release]:
    """Return the current app, and the previous one as a release that has ended. Raises ConfigError or OSError."""
    state = _read(root / "state.json", _State)
    if state.current is None or not (root / state.current.folder).is_dir():
        return []
    pushes = _read(root / "pushes.json", _Pushes).pushes
    push = next((one for one in reversed(pushes) if one.digest == state.current.digest), _Push())
    current = _release(root, state.current, push, None)
    if state.previous is None or state.previous.digest == state.current.digest:
        return [current]
    return [current, _release(root, state.previous, push, current.at)]


def folder_of(root: Path, digest: str) -> Path | None:
    """Return the newest folder with these files."""
    return max((one for one in root.glob("[0-9]*-*") if one.name.endswith(f"-{digest}")), default=None)


def read_files(folder: Path) -> list[File]:
    """Return those of an app's pushed files that its folder still has, as they are now. Raises OSError."""
    manifest = _read(folder.with_name(f"{folder.name}.json"), list[File])
    present = (one for one in manifest if (folder / one.path).is_file())
    return [file_of(one.path, (folder / one.path).read_bytes(), executable=one.executable) for one in present]


def _release(root: Path, deployment: _Deployment, push: _Push, ended_at: float | None) -> Release:
    has_default = any((root / deployment.folder / one).exists() for one in ("app.py", "app/__init__.py"))
    return Release(
        Code(deployment.digest, fallback=DEFAULT_APP if has_default else "", installs=False),
        hosts=("this host",) if push.tags is None else (),  # `rules.adoption` fills in its name
        tags=push.tags or {},
        skip_build=push.skip_build,
        by=deployment.sender,
        at=deployment.at,
        ended_at=ended_at,
    )


def _read[T](path: Path, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind) if path.exists() else kind()
    except UNDECODABLE:
        raise ConfigError(f"{path} can't be read; move it, or name another directory in --accept-apps") from None
