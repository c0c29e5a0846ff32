"""Creates a private virtual environment on top of a cached one, in milliseconds.

The overlay binds the project's editable packages to one checkout, and takes whatever the job installs while it runs.
Imports search the overlay, the cached packages, and then the node's packages if the project declares none or needs
meshnode.
"""

from __future__ import annotations

import os
import site
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from meshnode.shipping.installer_settings import pip_variables
from meshnode.shipping.requirements import Requirements
from meshnode.shipping.versions import Versions, installed_packages

VENV = "venv"
_TEMPLATES = "editable"
_CHECKOUT = b"@CHECKOUT@"
_SOURCE_ROOT = Path(__file__).parents[2]
_OWN_PACKAGES = ("meshnode", "channels", "consensus")


@dataclass(frozen=True)
class Environment:
    """An interpreter, and the variables that activate it: PATH, and VIRTUAL_ENV if it has one.

    warnings: where it differs from what the project asks for.
    """

    python: str
    variables: Mapping[str, str]
    versions: Versions = field(default_factory=Versions)
    warnings: Sequence[str] = ()


def node_environment() -> Environment:
    """The node's own interpreter and packages."""
    variables = {"PATH": _search_path(os.path.dirname(sys.executable))}
    return Environment(
        sys.executable, variables | ({"VIRTUAL_ENV": sys.prefix} if sys.prefix != sys.base_prefix else {})
    )


def packages_of(entry: Path | None) -> dict[str, str]:
    """Return the versions in a cache entry, or for None, the node's own."""
    return installed_packages(entry.glob(f"{VENV}/lib/*/site-packages") if entry else map(Path, _node_site_folders()))


def detach_from_checkout(entry: Path, checkout: Path) -> None:
    """Turn the files that point an installed environment at a checkout into templates for each overlay."""
    (entry / _TEMPLATES).mkdir()
    packages = _site_packages(entry / VENV)
    for file in (*packages.glob("*.pth"), *packages.glob("_*.py")):
        if os.fsencode(checkout) in (content := file.read_bytes()):
            (entry / _TEMPLATES / file.name).write_bytes(content.replace(os.fsencode(checkout), _CHECKOUT))
            file.unlink()


def create_overlay(overlay: Path, entry: Path | None, needs: Requirements) -> Environment:
    """Create the environment `overlay`. entry: the installed packages, or None for the node's alone."""
    interpreter = Path(entry / VENV / "bin/python" if entry else sys.executable).resolve(strict=True)
    own = Path(sysconfig.get_path("purelib", "venv", {"base": str(overlay)}))
    packages = overlay / _site_packages(entry / VENV).relative_to(entry / VENV) if entry else own
    packages.mkdir(parents=True)
    scripts = overlay / "bin"
    scripts.mkdir()
    (overlay / "pyvenv.cfg").write_text(f"home = {interpreter.parent}\ninclude-system-site-packages = false\n")
    for name in {"python", "python3", packages.parent.name}:
        (scripts / name).symlink_to(interpreter)
    lines, uses_node = [], not needs.is_declared
    if entry is not None:
        cached = _site_packages(entry / VENV)
        lines.append(f"import site; site.addsitedir({str(cached)!a})")
        _copy_scripts(entry / VENV, overlay)
        for template in (entry / _TEMPLATES).iterdir():
            (packages / template.name).write_bytes(template.read_bytes().replace(_CHECKOUT, os.fsencode(needs.folder)))
        if any(cached.glob("meshnode-*.dist-info")):
            uses_node = needs.python == sys.executable
            for name in _OWN_PACKAGES:
                (packages / name).symlink_to(_SOURCE_ROOT / name)
    if uses_node:
        lines += [f"import site; site.addsitedir({folder!a})" for folder in _node_site_folders()]
    (packages / "~base.pth").write_text("\n".join(lines) + "\n")  # sorts last, so that the checkout comes first
    path = _search_path(str(scripts), *([os.path.dirname(sys.executable)] if uses_node else []))
    variables = {"PATH": path, "VIRTUAL_ENV": str(overlay), **pip_variables(os.environ)}
    return Environment(str(scripts / "python"), variables)


def _copy_scripts(venv: Path, overlay: Path) -> None:
    """Make the installed commands start the overlay's interpreter."""
    for script in (venv / "bin").iterdir():
        copy = overlay / "bin" / script.name
        if copy.exists() or not script.is_file() or not os.access(script, os.X_OK):
            continue
        with script.open("rb") as file:
            content = file.read() if file.read(2) == b"#!" else None
        if content is None:
            copy.symlink_to(script)
        else:
            copy.write_bytes(b"#!" + content.replace(os.fsencode(venv), os.fsencode(overlay)))
            copy.chmod(0o700)


def _node_site_folders() -> list[str]:
    return [*([site.getusersitepackages()] if site.ENABLE_USER_SITE else []), *site.getsitepackages()]


def _site_packages(venv: Path) -> Path:
    return next(venv.glob("lib/*/site-packages"))


def _search_path(*first: str) -> str:
    return os.pathsep.join([*first, os.environ.get("PATH", os.defpath)])
