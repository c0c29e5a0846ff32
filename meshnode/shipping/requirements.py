"""Finds the packages that a project asks for, and the files that determine them.

The first of these applies: the script's inline metadata (PEP 723), uv.lock, pyproject.toml, requirements.txt, Pipfile,
environment.yml, setup.py. Other tools' lock files constrain the versions. A file that is not used causes a warning.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib.metadata
import json
import os
import platform
import re
import sys
import tomllib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from meshnode.core.text.redaction import url_secrets
from meshnode.core.text.text_files import read_if_present, read_leniently
from meshnode.errors import AppError
from meshnode.shipping import package_files
from meshnode.shipping.active_environment import ActiveEnvironment
from meshnode.shipping.versions import distributions, node_site_folders

MESHNODE_PYTHONS = SpecifierSet(">=3.14")
_JOB_PYTHONS = SpecifierSet(">=3.8")  # those that can run a job's startup modules
_INLINE_METADATA = re.compile(r"(?m)^# /// script$\s((?:^#(?: .*)?$\s)+?)^# ///$")
_IMPORTS_MESHNODE = re.compile(r"""(?m)(?:^|")\s*(?:import (?:[\w. ]+, *)*|from )meshnode\b""")
_MESHNODE_EXTRAS = re.compile(r"(?i)(?<![\w.-])meshnode *\[([\w, -]+)\]")
_PACKAGE_FILES = ("pyproject.toml", "setup.py", "setup.cfg")
_LOCKS = ("poetry.lock", "pdm.lock", "pylock.toml")
_CONDA_FILES = ("environment.yml", "environment.yaml")
_REQUIREMENTS = ("requirements.txt", *(f"requirements/{name}.txt" for name in ("requirements", "base", "main", "prod")))
_PIN_FILES = ("*requirements*.txt", "requirements/*.txt", "requirements.in", "constraints*.txt", "*.lock", "Pipfile")
_OTHER_LANGUAGES = ("yarn.lock", "Cargo.lock", "Gemfile.lock", "bun.lock", "flake.lock")


@dataclass
class Requirements:
    """The input of an installation.

    arguments: for `uv pip install`, run in `base`, which is in `folder`. listed, constraints: lines of a requirements
    and a constraints file. expected: constrained packages whose absence deserves a warning.
    is_locked: the versions come from uv.lock. extra: requirements
    beyond the project's own. python: the interpreter, or a version range that the node's does not satisfy.
    preferred_python: a version to use instead if the host can get it. warnings: the pins that are not honored.
    inputs: the digest of everything else that the result depends on, by name.
    files_with_credentials: the package lists that have one in a URL.
    active: the submitter's environment, which decides what the project leaves open; None if the node's serves as it.
    active_python: the value of `python` with which this machine's copy of it can be used, if there is one.
    """

    folder: Path
    base: Path
    arguments: list[str] = field(default_factory=list)
    listed: list[str] = field(default_factory=list)
    constraints: list[str] = field(default_factory=list)
    expected: list[str] = field(default_factory=list)
    is_locked: bool = False
    has_own_index: bool = False
    extra: list[str] = field(default_factory=list)
    meshnode_extras: set[str] = field(default_factory=set)
    python: str = sys.executable
    preferred_python: str = ""
    allowed_pythons: SpecifierSet = field(default_factory=SpecifierSet)
    warnings: list[str] = field(default_factory=list)
    files_with_credentials: set[str] = field(default_factory=set)
    inputs: dict[str, str] = field(default_factory=dict)
    active: ActiveEnvironment | None = None
    active_python: str = ""

    @property
    def is_declared(self) -> bool:
        """Whether the project lists its packages. If not, it uses its submitter's or the node's."""
        return self.is_locked or bool(self.arguments or self.listed)

    @property
    def identity(self) -> str:
        """Equal for projects that ask for the same packages, on any host."""
        return hashlib.sha256(repr((self.arguments, sorted(self.inputs.items()))).encode()).hexdigest()[:32]

    @property
    def digest(self) -> str:
        """Equal for projects that can share an environment."""
        node = sys.version, os.path.realpath(sys.executable), importlib.metadata.version("meshnode")
        identity = self.identity if self.is_declared else ""
        wanted = identity, self.listed, self.constraints, self.is_locked, self.extra, self.python
        active: object = self.active and (self.active.pins(), self.active.imported)
        if self.active is not None and self.python == self.active_python:
            active = self.active.packages, self.active.prefix, self.active.installed_ns, self.active.project
        return hashlib.sha256(repr((node, wanted, active)).encode()).hexdigest()[:32]


def find_requirements(
    folder: Path, script: str | None, extra: Sequence[str] = (), active: ActiveEnvironment | None = None
) -> Requirements:
    """Read a project's requirements. Raises AppError if they are malformed."""
    needs = Requirements(folder.resolve(), folder.resolve(), extra=list(extra), active=active)
    source = read_leniently(needs.folder / script) if script and script.endswith((".py", ".ipynb")) else ""
    try:
        if script and (block := _INLINE_METADATA.search(source)):
            _add_script(needs, script, "".join(line[2:] or "\n" for line in block[1].splitlines(keepends=True)))
        else:
            inner = [needs.folder / above for above in Path(script or "").parents[:-1]]
            for base in (needs.folder, *inner):
                needs.base = base
                _add_project(needs)
                if needs.is_declared:
                    break
            _add_python_version(needs, [*inner, needs.folder])
            _warn_of_unused_files(needs, [needs.folder, *inner])
        if active is not None:
            _add_active_environment(needs, active)
    except (AttributeError, TypeError, KeyError, ValueError) as error:
        raise AppError(f"the project's requirements are malformed: {error}; check them with `uv run`") from None
    if not needs.is_declared and needs.active is None:
        needs.extra = [] if all(map(is_installed, extra)) else needs.extra
    elif _IMPORTS_MESHNODE.search(source) and "meshnode" not in needs.extra:
        needs.extra.append("meshnode")
    return needs


def _add_active_environment(needs: Requirements, active: ActiveEnvironment) -> None:
    """Use the submitter's Python unless the project names another, and choose the source of its packages."""
    is_here, is_same_python = active.is_here(), active.minor == platform.python_version().rpartition(".")[0]
    sites = node_site_folders()
    own = {name: version for name, (version, _) in distributions(sites).items()}
    is_covered = all(own.get(name) == version for name, version in active.packages.items() if name != "meshnode")
    is_own = is_covered and (not is_here or any(Path(one) in sites for one in active.sites[-1:]))
    if is_own and is_same_python and not (needs.is_declared or needs.preferred_python):
        needs.active = None
        return
    # An older environment has an older meshnode, which must not make the job change its Python, and so its requests.
    has_meshnode = "meshnode" in active.packages and not needs.is_declared and active.python in MESHNODE_PYTHONS
    if "meshnode" not in needs.extra and (has_meshnode or "meshnode" in active.imported):
        needs.extra.append("meshnode")
    allowed = needs.allowed_pythons & _JOB_PYTHONS
    if "meshnode" in needs.extra and active.python not in MESHNODE_PYTHONS:
        allowed = MESHNODE_PYTHONS
    if not allowed.contains(active.python):
        needs.warnings.append(f"your Python {active.minor} is not used, because the job needs {allowed}")
        return
    is_virtual = os.path.exists(f"{active.prefix}/pyvenv.cfg")
    if is_same_python and needs.python == sys.executable and (is_virtual or needs.is_declared or not is_here):
        python = sys.executable
    else:
        python = needs.preferred_python = active.interpreter if is_here else active.minor
    if is_here and not (needs.is_declared and (is_own or not is_virtual)):
        needs.active_python = python


def _add_script(needs: Requirements, script: str, metadata: str) -> None:
    settings = _parse(metadata, f"the inline metadata of {script}")
    needs.arguments += ["-r", f"./{script}"]
    _add_text(needs, script, metadata)
    _add_python(needs, settings.get("requires-python"))
    _add_sources(needs, settings, (needs.folder / script).parent)


def _add_project(needs: Requirements) -> None:
    folder = needs.base
    text = read_if_present(folder / "pyproject.toml")
    settings = _parse(text, "pyproject.toml")
    project, poetry = settings.get("project", {}), settings.get("tool", {}).get("poetry", {})
    is_package = _is_package(folder, settings)
    if text and (folder / "uv.lock").is_file():
        _add_lock(needs)
    else:
        if is_package:
            needs.arguments += ["-e", "."]
        elif project and "dependencies" not in poetry:
            needs.arguments += ["-r", "pyproject.toml"]
        elif project:
            needs.listed += project.get("dependencies", [])
        if needs.arguments and "dev" in settings.get("dependency-groups", {}):  # as `uv run` does
            needs.arguments += ["--group", "dev"]
        _add_lines(needs, package_files.poetry_requirements(poetry))
        _add_indexes(needs, poetry.get("source", []))
        name = next((name for name in _REQUIREMENTS if (folder / name).is_file()), None)
        has_lock = bool(text) and _add_other_lock(needs)
        if project.get("dependencies") or (needs.listed and has_lock):
            if name and not has_lock:
                _add_pins(needs, name, project["dependencies"])
        elif name:
            needs.arguments += ["-r", name]
            _add_requirements_file(needs, folder / name)
        elif not needs.listed and not _add_pipenv(needs) and not _add_conda(needs) and not is_package:
            is_package = any("install_requires" in read_leniently(folder / one) for one in ("setup.py", "setup.cfg"))
            needs.arguments += ["-e", "."] if is_package else []
    if needs.is_declared:
        python = package_files.version_range(poetry.get("dependencies", {}).get("python", ""))
        _add_python(needs, project.get("requires-python") or re.sub(r"^==(3\.\d+)$", r"==\1.*", python))
        _add_package(needs, folder, is_editable=is_package)


def _is_package(folder: Path, settings: dict[str, Any]) -> bool:
    """Whether a project installs itself. `poetry init` names a build system also for a folder of scripts."""
    tools = settings.get("tool", {})
    poetry = tools.get("poetry", {})
    if "poetry" in settings.get("build-system", {}).get("build-backend", "") and "packages" not in poetry:
        module = re.sub(r"[-.]", "_", settings.get("project", poetry).get("name", "")).lower()
        if not any((folder / top / name).exists() for top in ("", "src") for name in (module, f"{module}.py")):
            return False
    return bool(tools.get("uv", {}).get("package", "build-system" in settings) and poetry.get("package-mode", True))


def _add_other_lock(needs: Requirements) -> bool:
    name = next((name for name in _LOCKS if (needs.base / name).is_file()), None)
    if name is not None:
        needs.constraints, ambiguous = package_files.locked_versions(_parse(_use(needs, name), name))
        if ambiguous:
            needs.warnings.append(f"{name} has several versions of {', '.join(ambiguous)}, so they are not pinned")
    return name is not None


def _add_pins(needs: Requirements, name: str, dependencies: list[str]) -> None:
    """Constrain pyproject.toml's dependencies by a requirements file, which is usually compiled from them."""
    allowed = {canonicalize_name(one.name): one.specifier for one in _requirements_in(dependencies)}
    for pin in _requirements_in(_add_requirements_file(needs, needs.base / name)):
        wanted = allowed.get(canonicalize_name(pin.name), SpecifierSet())
        exact = [one.version for one in pin.specifier if one.operator == "==" and "*" not in one.version]
        if pin.marker is None and not all(wanted.contains(version, prereleases=True) for version in exact):
            needs.warnings.append(f"{pin} in {name} is not used, because pyproject.toml requires {wanted}")
        else:
            pin.extras = set()
            needs.constraints.append(str(pin))
            needs.expected += [canonicalize_name(pin.name)] if pin.marker is None and not pin.url else []


def _add_pipenv(needs: Requirements) -> bool:
    pipfile = _parse(_use(needs, "Pipfile"), "Pipfile")
    lock = json.loads(_use(needs, "Pipfile.lock") or "{}")
    _add_lines(needs, package_files.pipenv_requirements(pipfile.get("packages", {}) | lock.get("default", {})))
    if needs.listed:
        _add_indexes(needs, pipfile.get("source", []))
        needs.preferred_python = pipfile.get("requires", {}).get("python_version", "")
    return bool(needs.listed)


def _add_conda(needs: Requirements) -> bool:
    if name := next((name for name in _CONDA_FILES if (needs.base / name).is_file()), None):
        lines, needs.preferred_python, skipped = package_files.conda_requirements(_use(needs, name), name)
        _add_lines(needs, lines)
        if skipped:
            needs.warnings.append(f"these packages of {name} need conda, and are not installed: {', '.join(skipped)}")
    return bool(needs.listed)


def _add_indexes(needs: Requirements, sources: list[dict[str, Any]]) -> None:
    for url in (source.get("url", "") for source in sources):
        if url and not re.match(r"https?://pypi\.(python\.)?org/", url):  # the host's index replaces the default one
            needs.arguments += ["--index", url]


def _add_lines(needs: Requirements, lines: list[str]) -> None:
    """Add translated requirements. An included file becomes an argument, since its path starts at the project."""
    for line in lines:
        is_included = line.startswith(("-r ", "-c "))
        needs.arguments += [line[:2], line[3:].strip().removeprefix("file:")] if is_included else []
        needs.listed += [] if is_included else [line]
    _add_references(needs, lines, needs.base)


def _add_python_version(needs: Requirements, folders: list[Path]) -> None:
    """Prefer the minor version of Python that the project was written with."""
    versions = (read_if_present(folder / ".python-version") for folder in folders)
    named = next(filter(None, versions), needs.preferred_python)
    match, needs.preferred_python = re.search(r"(?m)^[^#\n]*?(3\.(\d+))", named), ""
    if match is not None:
        needs.allowed_pythons &= f"=={match[1]}.*"
    if match is None or int(match[2]) == sys.version_info.minor:
        return
    has_packages = needs.is_declared or needs.active is not None
    if has_packages and match[1] in (MESHNODE_PYTHONS if "meshnode" in needs.extra else _JOB_PYTHONS):
        needs.preferred_python = match[1]
    else:
        why = "is too old" if has_packages else "needs a list of packages, such as requirements.txt"
        needs.warnings.append(f"the project's Python {match[1]} is not used, because it {why}")


def _warn_of_unused_files(needs: Requirements, folders: list[Path]) -> None:
    """Name the package lists that have no effect. Without any, also name those in subfolders."""
    patterns = [*_PIN_FILES, *_CONDA_FILES, "conda*.y*ml", "pixi.toml"]
    patterns += [] if needs.is_declared else [f"*/{pattern}" for pattern in (*patterns, "pyproject.toml")]
    found = {file for folder in folders for pattern in patterns for file in folder.glob(pattern)}
    found |= {
        folder / "pyproject.toml" for folder in folders if "dependencies" in read_leniently(folder / "pyproject.toml")
    }
    found |= {
        folder / "setup.py" for folder in folders if "-e" not in needs.arguments and (folder / "setup.py").exists()
    }
    used = {name.removesuffix(":") for name in needs.inputs if not name.endswith("setup.py")}
    names = {str(file.relative_to(needs.folder)) for file in found if file.name not in _OTHER_LANGUAGES}
    for name in sorted(names - used):
        _note_credentials(needs, name, read_leniently(needs.folder / name))
    if unused := sorted(names - used):
        whose = "the host's" if needs.active is None else "your"
        instead = "another file lists the packages" if needs.is_declared else f"{whose} own packages are used"
        needs.warnings.append(f"not installed from {', '.join(unused[:10])}: {instead}")


def _use(needs: Requirements, name: str) -> str:
    """Return the text of a file in the base folder, and make it an input."""
    text = read_if_present(needs.base / name)
    _add_text(needs, str((needs.base / name).relative_to(needs.folder)), text)
    return text


def _requirements_in(lines: list[str]) -> Iterator[Requirement]:
    for line in lines:
        with contextlib.suppress(InvalidRequirement):
            yield Requirement(re.sub(r"(^|\s)(#|--hash).*|\\$", "", line.strip()).strip())


def _add_lock(needs: Requirements) -> None:
    needs.is_locked = True
    packages = _parse(_use(needs, "uv.lock"), "uv.lock").get("package", [])
    settings = read_if_present(needs.base / "pyproject.toml") + read_if_present(needs.base / "uv.toml")
    for package in packages:
        if package.get("name") == "meshnode":
            needs.extra.append("meshnode")
            continue
        for kind, place in package.get("source", {}).items():
            if kind == "editable":
                _add_package(needs, needs.base / place, is_editable=True)
            elif kind in ("path", "directory"):
                _add_path(needs, needs.base / place)
            elif kind == "registry" and place not in needs.arguments:
                if "://" in place and place.rstrip("/") in settings:  # the host's index replaces the default one
                    needs.arguments += ["--index", place]
                elif (needs.base / place).is_dir():
                    needs.arguments += ["--find-links", place]


def _add_requirements_file(needs: Requirements, file: Path) -> list[str]:
    """Add a file and whatever it refers to. Return its lines, and those of the files that it includes."""
    if (name := _name_in(needs, file)) is None or name in needs.inputs:
        return []
    text = read_if_present(file)
    _add_text(needs, name, text)
    return text.splitlines() + _add_references(needs, text.splitlines(), file.parent)


def _add_references(needs: Requirements, lines: list[str], folder: Path) -> list[str]:
    included = []
    for line in lines:
        line = re.sub(r"(^|\s)#.*|[;\[].*", "", line).strip()
        option, value = re.findall(r"(--[\w-]+|-\w|)[ =]*(?:[\w.-]+ *@ *)?(?:file:)?(.*)", line)[0]
        value = value.strip().replace("//${PROJECT_ROOT}", ".")
        if option in ("-r", "--requirement", "-c", "--constraint"):
            included += _add_requirements_file(needs, folder / value)
        elif option in ("-e", "--editable"):
            _add_package(needs, needs.base / value, is_editable=True)
        elif option in ("-i", "--index-url"):
            needs.has_own_index = True
        elif option in ("-f", "--find-links") or value.startswith(".") or "/" in value or value.endswith(".whl"):
            _add_path(needs, needs.base / value)
    return included


def _add_package(needs: Requirements, package: Path, *, is_editable: bool) -> None:
    """Add a package's metadata. An editable one is imported from each checkout, so its code is not an input."""
    if (name := _name_in(needs, package)) is None:
        return
    is_new = os.path.normpath(f"{name}/pyproject.toml") not in needs.inputs
    for file in (*_PACKAGE_FILES, "uv.toml"):
        _add_text(needs, os.path.normpath(f"{name}/{file}"), read_leniently(package / file))
    if is_editable:
        modules = [*package.glob("*/__init__.py"), *package.glob("src/*/__init__.py")]
        needs.inputs[f"{name}/"] = repr(sorted(str(one.relative_to(package)) for one in modules))
    if is_new:
        settings = _parse(read_if_present(package / "pyproject.toml"), f"{name}/pyproject.toml")
        _add_sources(needs, settings, package)
        if is_editable and not settings.get("project", {}).get("dependencies"):  # the build may read them from a file
            for path in package.glob("requirements*"):
                _add_path(needs, path)


def _add_sources(needs: Requirements, settings: dict[str, Any], base: Path) -> None:
    options = settings.get("tool", {}).get("uv", {})
    for declared in options.get("sources", {}).values():
        sources = declared if isinstance(declared, list) else [declared]
        for source in sources:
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
    needs.allowed_pythons &= versions or ""
    if versions and not SpecifierSet(versions).contains(platform.python_version(), prereleases=True):
        needs.python = versions


def _add_text(needs: Requirements, name: str, text: str) -> None:
    needs.inputs[name] = hashlib.sha256(text.encode()).hexdigest()
    _note_credentials(needs, name, text)
    needs.meshnode_extras.update(re.findall(r"[\w-]+", " ".join(_MESHNODE_EXTRAS.findall(text))))


def _note_credentials(needs: Requirements, name: str, text: str) -> None:
    if any("${" not in one for one in url_secrets(text)):
        needs.files_with_credentials.add(name)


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


def is_installed(requirement: str) -> bool:
    """Return whether the node's own packages satisfy a requirement."""
    wanted = Requirement(requirement)
    try:
        return wanted.specifier.contains(importlib.metadata.version(wanted.name), prereleases=True)
    except importlib.metadata.PackageNotFoundError:
        return False


def _parse(text: str, name: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise AppError(f"{name} is not valid TOML: {error}; fix it") from None
