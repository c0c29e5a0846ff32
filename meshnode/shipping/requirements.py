"""Finds the packages that a project asks for, and the files that determine them.

The first of these applies: the script's inline metadata (PEP 723), uv.lock, pyproject.toml, requirements.txt.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib.metadata
import os
import platform
import re
import sys
import tomllib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement
from packaging.specifiers import InvalidSpecifier, SpecifierSet

from meshnode.errors import AppError

_INLINE_METADATA = re.compile(r"(?m)^# /// script$\s((?:^#(?: .*)?$\s)+?)^# ///$")
_IMPORTS_MESHNODE = re.compile(r"""(?m)(?:^|")\s*(?:import (?:[\w. ]+, *)*|from )meshnode\b""")
_MESHNODE_EXTRAS = re.compile(r"(?i)(?<![\w.-])meshnode *\[([\w, -]+)\]")
_PACKAGE_FILES = ("pyproject.toml", "setup.py", "setup.cfg")


@dataclass
class Requirements:
    """The input of an installation.

    arguments: for `uv pip install`, run in `folder`. is_locked: the versions come from uv.lock. extra: requirements
    beyond the project's own. python: the interpreter, or a version range that the node's does not satisfy.
    inputs: the digest of everything else that the result depends on, by name.
    """

    folder: Path
    arguments: list[str] = field(default_factory=list)
    is_locked: bool = False
    has_own_index: bool = False
    extra: list[str] = field(default_factory=list)
    meshnode_extras: set[str] = field(default_factory=set)
    python: str = sys.executable
    inputs: dict[str, str] = field(default_factory=dict)

    @property
    def is_declared(self) -> bool:
        """Whether the project lists its packages. If not, it uses the node's."""
        return self.is_locked or bool(self.arguments)

    @property
    def digest(self) -> str:
        """Equal for projects that can share an environment."""
        node = sys.version, os.path.realpath(sys.executable), importlib.metadata.version("meshnode")
        wanted = self.arguments, self.is_locked, self.extra, self.python, sorted(self.inputs.items())
        return hashlib.sha256(repr((node, wanted)).encode()).hexdigest()[:32]


def find_requirements(folder: Path, script: str | None, extra: Sequence[str] = ()) -> Requirements:
    """Read a project's requirements. Raises AppError if they are malformed."""
    needs = Requirements(folder.resolve(), extra=list(extra))
    source = _text(needs.folder / script) if script and script.endswith((".py", ".ipynb")) else ""
    try:
        if script and (block := _INLINE_METADATA.search(source)):
            _add_script(needs, script, "".join(line[2:] or "\n" for line in block[1].splitlines(keepends=True)))
        else:
            _add_project(needs)
    except (AttributeError, TypeError, InvalidSpecifier) as error:
        raise AppError(f"the project's requirements are malformed: {error}; check them with `uv run`") from None
    if not needs.is_declared:
        needs.extra = [] if all(map(_is_installed, extra)) else needs.extra
    elif _IMPORTS_MESHNODE.search(source) and "meshnode" not in needs.extra:
        needs.extra.append("meshnode")
    return needs


def _add_script(needs: Requirements, script: str, metadata: str) -> None:
    settings = _parse(metadata, f"the inline metadata of {script}")
    needs.arguments += ["-r", f"./{script}"]
    _add_text(needs, script, metadata)
    _add_python(needs, settings.get("requires-python"))
    _add_sources(needs, settings, (needs.folder / script).parent)


def _add_project(needs: Requirements) -> None:
    folder = needs.folder
    text = _text(folder / "pyproject.toml")
    settings = _parse(text, "pyproject.toml")
    project, options = settings.get("project", {}), settings.get("tool", {}).get("uv", {})
    is_package = options.get("package", "build-system" in settings)
    is_package = is_package and settings.get("tool", {}).get("poetry", {}).get("package-mode", True)
    if text and (folder / "uv.lock").is_file():
        _add_lock(needs)
    else:
        if is_package:
            needs.arguments += ["-e", "."]
        elif project:
            needs.arguments += ["-r", "pyproject.toml"]
        if needs.arguments and "dev" in settings.get("dependency-groups", {}):  # as `uv run` does
            needs.arguments += ["--group", "dev"]
        if not project.get("dependencies") and (folder / "requirements.txt").is_file():
            needs.arguments += ["-r", "requirements.txt"]
            _add_requirements_file(needs, folder / "requirements.txt")
    if needs.is_declared:
        _add_python(needs, project.get("requires-python"))
        _add_package(needs, folder, is_editable=is_package)


def _add_lock(needs: Requirements) -> None:
    needs.is_locked = True
    text = _text(needs.folder / "uv.lock")
    _add_text(needs, "uv.lock", text)
    packages = _parse(text, "uv.lock").get("package", [])
    settings = _text(needs.folder / "pyproject.toml") + _text(needs.folder / "uv.toml")
    for package in packages:
        if package.get("name") == "meshnode":
            needs.extra.append("meshnode")
            continue
        for kind, place in package.get("source", {}).items():
            if kind == "editable":
                _add_package(needs, needs.folder / place, is_editable=True)
            elif kind in ("path", "directory"):
                _add_path(needs, needs.folder / place)
            elif kind == "registry" and place not in needs.arguments:
                if "://" in place and place.rstrip("/") in settings:  # the host's index replaces the default one
                    needs.arguments += ["--index", place]
                elif (needs.folder / place).is_dir():
                    needs.arguments += ["--find-links", place]


def _add_requirements_file(needs: Requirements, file: Path) -> None:
    if (name := _name_in(needs, file)) is None or name in needs.inputs:
        return
    text = _text(file)
    _add_text(needs, name, text)
    for line in text.splitlines():
        line = re.sub(r"(^|\s)#.*|[;\[].*", "", line).strip()
        option, value = re.findall(r"(--[\w-]+|-\w|)[ =]*(?:[\w.-]+ *@ *)?(?:file:)?(.*)", line)[0]
        value = value.strip().replace("//${PROJECT_ROOT}", ".")
        if option in ("-r", "--requirement", "-c", "--constraint"):
            _add_requirements_file(needs, file.parent / value)
        elif option in ("-e", "--editable"):
            _add_package(needs, needs.folder / value, is_editable=True)
        elif option in ("-i", "--index-url"):
            needs.has_own_index = True
        elif option in ("-f", "--find-links") or value.startswith(".") or "/" in value or value.endswith(".whl"):
            _add_path(needs, needs.folder / value)


def _add_package(needs: Requirements, package: Path, *, is_editable: bool) -> None:
    """Add a package's metadata. An editable one is imported from each checkout, so its code is not an input."""
    if (name := _name_in(needs, package)) is None:
        return
    is_new = os.path.normpath(f"{name}/pyproject.toml") not in needs.inputs
    for file in (*_PACKAGE_FILES, "uv.toml"):
        _add_text(needs, os.path.normpath(f"{name}/{file}"), _text(package / file))
    if is_editable:
        modules = [*package.glob("*/__init__.py"), *package.glob("src/*/__init__.py")]
        needs.inputs[f"{name}/"] = repr(sorted(str(one.relative_to(package)) for one in modules))
    if is_new:
        settings = _parse(_text(package / "pyproject.toml"), f"{name}/pyproject.toml")
        _add_sources(needs, settings, package)
        if is_editable and not settings.get("project", {}).get("dependencies"):  # the build may read them from a file
            for path in package.glob("requirements*"):
                _add_path(needs, path)


def _add_sources(needs: Requirements, settings: dict[str, Any], base: Path) -> None:
    options = settings.get("tool", {}).get("uv", {})
    for sources in options.get("sources", {}).values():
        for source in sources if isinstance(sources, list) else [sources]:
            if source.get("editable"):
                _add_package(needs, base / source.get("path", "."), is_editable=True)
            elif "path" in source:
                _add_path(needs, base / source["path"])
    for pattern in options.get("workspace", {}).get("members", []):
        with contextlib.suppress(ValueError, IndexError, NotImplementedError):  # "." or an absolute pattern
            for member in base.glob(pattern):
                _add_package(needs, member, is_editable=True)
    for place in options.get("find-links", []):
        _add_path(needs, base / place)


def _add_python(needs: Requirements, versions: str | None) -> None:
    if versions and not SpecifierSet(versions).contains(platform.python_version(), prereleases=True):
        needs.python = versions


def _add_text(needs: Requirements, name: str, text: str) -> None:
    needs.inputs[name] = hashlib.sha256(text.encode()).hexdigest()
    needs.meshnode_extras.update(re.findall(r"[\w-]+", " ".join(_MESHNODE_EXTRAS.findall(text))))


def _add_path(needs: Requirements, path: Path) -> None:
    """Add the whole content of a file or folder that is copied into the environment."""
    if _name_in(needs, path) is not None:
        for file in _files_under(path.resolve()):
            with file.open("rb") as content:
                needs.inputs[f"{_name_in(needs, file)}:"] = hashlib.file_digest(content, "sha256").hexdigest()


def _files_under(path: Path) -> Iterator[Path]:
    return (one for one in (path, *path.rglob("*")) if one.is_file() and "__pycache__" not in one.parts)


def _name_in(needs: Requirements, path: Path) -> str | None:
    """Return a path relative to the project, or None if it is missing or outside."""
    if not os.path.exists(path) or not path.resolve().is_relative_to(needs.folder):
        return None
    return str(path.resolve().relative_to(needs.folder))


def _is_installed(requirement: str) -> bool:
    wanted = Requirement(requirement)
    try:
        return wanted.specifier.contains(importlib.metadata.version(wanted.name), prereleases=True)
    except importlib.metadata.PackageNotFoundError:
        return False


def _text(file: Path) -> str:
    return file.read_text("utf-8-sig", errors="replace") if file.is_file() else ""


def _parse(text: str, name: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise AppError(f"{name} is not valid TOML: {error}; fix it") from None
