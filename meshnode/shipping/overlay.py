"""Creates a private virtual environment on top of a cached one, in milliseconds.

The overlay binds the project's editable packages to one checkout, and takes whatever the job installs while it runs.
Imports search the overlay, the cached packages, and then the node's packages if the project has no others or needs
meshnode.
"""

from __future__ import annotations

import errno
import importlib.metadata
import os
import re
import shutil
import sys
import sysconfig
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from meshnode.core.host.disk_reserve import is_nearly_full
from meshnode.shipping.installer_settings import pip_variables
from meshnode.shipping.requirements import MESHNODE_PYTHONS, Requirements
from meshnode.shipping.versions import Versions, installed_packages, node_site_folders

VENV = "venv"
_TEMPLATES = "editable"
_CHECKOUT = b"@CHECKOUT@"
_SOURCE_ROOT = Path(__file__).parents[2]
_OWN_PACKAGES = ("meshnode", "channels", "consensus")


@dataclass(frozen=True)
class Environment:
    """An interpreter, and the variables that activate it: PATH, and VIRTUAL_ENV if it has one.

    warnings: where it differs from what the project asks for. shortfall: where it differs from its submitter's.
    is_declared: the project lists its packages.
    """

    python: str
    variables: Mapping[str, str]
    versions: Versions = field(default_factory=Versions)
    warnings: Sequence[str] = ()
    shortfall: str = ""
    is_declared: bool = False

    def run_at_startup(self, folder: Path, variables: Mapping[str, str]) -> None:
        """Give the interpreter a folder's `sitecustomize` and these defaults, however it is started. Raises OSError."""
        defaults = f"os.environ.update({{**{dict(variables)!a}, **os.environ}})"
        first = f"sys.path[:] = dict.fromkeys([{str(folder)!a}, *sys.path])"
        (_site_packages(Path(self.python).parents[1]) / "~startup.pth").write_text(
            f"import os, sys; {defaults}; {first}\n"
        )


def packages_of(entry: Path | None) -> dict[str, str]:
    """Return the versions in a cache entry, or for None, the node's own."""
    return installed_packages(site_folders(entry))


def site_folders(entry: Path | None) -> list[Path]:
    """Return the folders of a cache entry's packages, or for None, the node's own."""
    return (
        [*entry.glob(f"{VENV}/lib/*/site-packages"), *sorted(entry.glob("linked-*"))] if entry else node_site_folders()
    )


def copy_active_environment(entry: Path, needs: Requirements) -> None:
    """Fill a new cache entry from the submitter's environment on this machine. Raises OSError.

    A virtual environment is copied, so that its user can go on changing it. Other packages, such as conda's, depend on
    their location, and are linked.
    """
    assert needs.active is not None
    prefix, packages = Path(needs.active.prefix), _site_packages(entry / VENV)

    def check_room(*_: object) -> list[str]:
        if is_nearly_full(entry):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return []

    for number, source in enumerate(map(Path, needs.active.sites)):
        if source.is_relative_to(prefix) and (prefix / "pyvenv.cfg").exists():
            shutil.copytree(source, packages, ignore=check_room, dirs_exist_ok=True, ignore_dangling_symlinks=True)
            _copy_scripts(prefix, entry / VENV)
        else:
            (entry / f"linked-{number}").symlink_to(source)
            (packages / f"~linked-{number}.pth").write_text(f"import site; site.addsitedir({str(source)!a})\n")
            found = importlib.metadata.distributions(path=[str(source)])
            _copy_scripts(prefix, entry / VENV, {name for one in found for name in one.entry_points.names})
    submitted = re.compile(re.escape(os.fsencode(needs.active.project)) + rb"(?![\w.-])")
    for file in (*packages.glob("[!~]*.pth"), *packages.glob("_*.py")):  # editable packages
        file.write_bytes(submitted.sub(lambda _: os.fsencode(needs.folder), file.read_bytes()))


def detach_from_checkout(entry: Path, checkout: Path) -> None:
    """Turn the files that point an installed environment at a checkout into templates for each overlay."""
    (entry / _TEMPLATES).mkdir()
    packages = _site_packages(entry / VENV)
    for file in (*packages.glob("*.pth"), *packages.glob("_*.py")):
        if os.fsencode(checkout) in (content := file.read_bytes()):
            (entry / _TEMPLATES / file.name).write_bytes(content.replace(os.fsencode(checkout), _CHECKOUT))
            file.unlink()


def create_overlay(overlay: Path, entry: Path | None, needs: Requirements, paths: Sequence[str] = ()) -> Environment:
    """Create the environment `overlay`. entry: the installed packages, or None for the node's alone.

    paths: folders of the checkout to import from.
    """
    interpreter = Path(entry / VENV / "bin/python" if entry else sys.executable).resolve(strict=True)
    own = Path(sysconfig.get_path("purelib", "venv", {"base": str(overlay)}))
    packages = overlay / _site_packages(entry / VENV).relative_to(entry / VENV) if entry else own
    packages.mkdir(parents=True)
    scripts = overlay / "bin"
    scripts.mkdir()
    (overlay / "pyvenv.cfg").write_text(f"home = {interpreter.parent}\ninclude-system-site-packages = false\n")
    for name in {"python", "python3", packages.parent.name}:
        (scripts / name).symlink_to(interpreter)
    lines, uses_node = [str(needs.folder / one) for one in paths], not needs.is_declared and needs.active is None
    if entry is not None:
        cached = _site_packages(entry / VENV)
        lines.append(f"import site; site.addsitedir({str(cached)!a})")
        _copy_scripts(entry / VENV, overlay)
        for template in (entry / _TEMPLATES).iterdir():
            (packages / template.name).write_bytes(template.read_bytes().replace(_CHECKOUT, os.fsencode(needs.folder)))
        copied = needs.active if needs.python == needs.active_python else None
        if any(cached.glob("meshnode-*.dist-info")) and (copied is None or copied.python in MESHNODE_PYTHONS):
            uses_node = needs.python == sys.executable
            for name in _OWN_PACKAGES:
                (packages / name).symlink_to(_SOURCE_ROOT / name)
    if uses_node:
        # A project need not install itself. Its src/ comes right after the packages that it asks for, to hide none.
        source = [str(needs.folder / "src")] if needs.active is None and (needs.folder / "src").is_dir() else []
        node = [f"import site; site.addsitedir({str(folder)!a})" for folder in node_site_folders()]
        lines += [*source, *node] if needs.is_declared else [*node, *source]
        if sys.prefix != sys.base_prefix:
            _copy_scripts(Path(sys.prefix), overlay)
    (packages / "~base.pth").write_text("\n".join(lines) + "\n")  # sorts last, so that the checkout comes first
    path = _search_path(str(scripts), *([os.path.dirname(sys.executable)] if uses_node else []))
    variables = {"PATH": path, "VIRTUAL_ENV": str(overlay), **pip_variables(os.environ)}
    return Environment(str(scripts / "python"), variables, is_declared=needs.is_declared)


def _copy_scripts(venv: Path, overlay: Path, names: Collection[str] | None = None) -> None:
    """Make the installed commands, or the named ones, start the overlay's interpreter."""
    for script in (one for one in (venv / "bin").iterdir() if names is None or one.name in names):
        copy = overlay / "bin" / script.name
        if copy.exists() or not script.is_file() or not os.access(script, os.X_OK):
            continue
        with script.open("rb") as file:
            content = file.read() if file.read(2) == b"#!" else None
        if content is None:
            copy.symlink_to(script)
        else:
            copy.write_bytes(
                b"#!" + content.replace(os.fsencode(venv / "bin/python"), os.fsencode(overlay / "bin/python"))
            )
            copy.chmod(0o700)


def _site_packages(venv: Path) -> Path:
    return next(venv.glob("lib/*/site-packages"))


def _search_path(*first: str) -> str:
    return os.pathsep.join([*first, os.environ.get("PATH", os.defpath)])
