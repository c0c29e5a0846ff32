"""Translates the package lists of Poetry, PDM, Pipenv and conda, which uv does not read, into pip's requirements."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from typing import Any

from meshnode.errors import AppError

_CONDA_ENTRY = re.compile(r"(?:.*::)?([\w.-]+) *([<>=!~]*) *([^= ]*(?:[<>!]=[^= ]*)*)(?:[= ](\S+))?")
_CONDA_NAMES = {"pytorch": "torch", "matplotlib-base": "matplotlib", "faiss": "faiss-cpu", "opencv": "opencv-python"}
_NOT_PYTHON = re.compile(
    r"_.*|lib(?!rosa|cst).*|(.*-)?cu(da|dnn).*|.*_(linux|osx|win)-\w+|r-.*|mkl.*|vc|vs20.*|ca-certificates|cpuonly"
    r"|python_abi|openssl|sqlite|readline|ncurses|tk|xz|zlib|bzip2|git|make|gcc|gxx|nodejs|ffmpeg|ucrt|tzdata"
)


def poetry_requirements(poetry: Mapping[str, Any]) -> list[str]:
    """Return what `poetry install` installs for a `[tool.poetry]` table."""
    groups = [group.get("dependencies", {}) for group in poetry.get("group", {}).values() if not group.get("optional")]
    return [
        _requirement(name, entry)
        for table in (poetry.get("dependencies", {}), poetry.get("dev-dependencies", {}), *groups)
        for name, entries in table.items()
        for entry in _as_list(entries)
        if name != "python" and not (isinstance(entry, dict) and entry.get("optional"))
    ]


def _as_list(entries: Any) -> list[Any]:
    return entries if isinstance(entries, list) else [entries]


def pipenv_requirements(packages: Mapping[str, Any]) -> list[str]:
    """Return the requirements of a section of Pipfile or Pipfile.lock."""
    return [_requirement(name, entry) for name, entry in packages.items()]


def locked_versions(lock: Mapping[str, Any]) -> tuple[list[str], list[str]]:
    """Return the constraints of poetry.lock, pdm.lock or pylock.toml, and the packages whose version is ambiguous."""
    pins = set()
    for package in lock.get("package", lock.get("packages", [])):
        source, marker = package.get("source", {}), package.get("markers", package.get("marker", ""))
        if isinstance(marker, dict):  # by group
            marker = " or ".join(f"({one})" for one in marker.values())
        marker = "" if re.search(r"\b(extras?|dependency_groups)\b", marker) else marker
        if source.get("type") == "git":
            pins.add((package["name"], f" @ git+{source['url']}@{source['resolved_reference']}", marker))
        elif "version" in package and source.get("type", "legacy") == "legacy":
            pins.add((package["name"], f"=={package['version']}", marker))
    counts = Counter(name for name, _, _ in pins)
    ambiguous = {name for name, _, marker in pins if counts[name] > 1 and not marker}
    lines = [name + pin + (f" ; {marker}" if marker else "") for name, pin, marker in pins if name not in ambiguous]
    return sorted(lines), sorted(ambiguous)


def conda_requirements(text: str, name: str) -> tuple[list[str], str, list[str]]:
    """Return the requirements of an environment.yml, its Python version, and the packages that only conda has."""
    import yaml

    try:
        entries = (yaml.safe_load(text) or {}).get("dependencies") or []
    except yaml.YAMLError as error:
        raise AppError(f"{name} is not valid YAML: {' '.join(str(error).split())}; fix it") from None
    lines: list[str] = []
    python, skipped = "", []
    for entry in entries:
        if isinstance(entry, dict):
            lines += entry.get("pip") or []
        elif (match := _CONDA_ENTRY.fullmatch(entry.strip())) is None:
            raise AppError(f"cannot read {entry!r} in {name}; list the packages in requirements.txt")
        elif match[1] == "python":
            python = match[3] if match[2] in ("", "=", "==") else ""
        elif _NOT_PYTHON.fullmatch(match[1]) or (match[4] and "py" not in match[4]):  # the build, such as py311_0
            skipped.append(match[1])
        elif match[1] != "pip":
            version = match[2] + match[3]
            if match[3] and match[2] in ("", "="):  # a prefix, which pip allows only for a plain release
                version = f"=={match[3].rstrip('.*')}" + ("" if re.search("[a-z]", match[3]) else ".*")
            lines.append(_CONDA_NAMES.get(match[1], match[1]) + version)
    return lines, python, skipped


def version_range(text: str) -> str:
    """Return a Poetry or Pipenv constraint in the standard syntax. Of alternatives, the last is used."""
    clauses = []
    for operator, version in re.findall(r"([\^~<>=!]*) *(\d[\w.*+!-]*)", text.rpartition("|")[2]):
        if operator in ("^", "~"):
            numbers = [int(number) for number in re.findall(r"\d+", re.split(r"[^\d.]", version)[0])]
            first_nonzero = next((at for at, number in enumerate(numbers) if number), len(numbers) - 1)
            at = first_nonzero if operator == "^" else min(1, len(numbers) - 1)
            clauses += [f">={version.rstrip('.*')}", "<" + ".".join(map(str, [*numbers[:at], numbers[at] + 1]))]
        else:
            clauses.append(("==" if operator in ("", "=") else operator) + version)
    return ",".join(clauses)


def _requirement(name: str, entry: str | Mapping[str, Any]) -> str:
    fields: Mapping[str, Any] = {"version": entry} if isinstance(entry, str) else entry
    extras = f"[{','.join(fields['extras'])}]" if fields.get("extras") else ""
    place = fields.get("path") or fields.get("file") or fields.get("url")
    if place and "://" not in place:
        return f"{'-e ' if fields.get('develop') or fields.get('editable') else ''}./{place}{extras}"
    if "git" in fields:
        revision = next((f"@{fields[key]}" for key in ("rev", "ref", "tag", "branch") if key in fields), "")
        folder = f"#subdirectory={fields['subdirectory']}" if "subdirectory" in fields else ""
        place = f"git+{fields['git'].removeprefix('git+')}{revision}{folder}"
    markers = [f"({fields['markers']})"] if "markers" in fields else []
    markers += [f"sys_platform == '{fields['platform']}'"] if "platform" in fields else []
    markers += [f"sys_platform {fields['sys_platform']}"] if "sys_platform" in fields else []
    for operator, version in re.findall(r"([~<>=!]+)([^,]+)", version_range(fields.get("python", ""))):
        variable = "python_full_version" if version.count(".") > 1 else "python_version"
        markers.append(f"{variable} {operator} '{version}'")
    wanted = f" @ {place}" if place else version_range(fields.get("version", ""))
    return name + extras + wanted + (f" ; {' and '.join(markers)}" if markers else "")
