"""Packages for tests that install: wheels in a local folder, and a build backend without dependencies."""

import os
import zipfile

#: A project that installs itself, with the backend that is built into uv.
PACKAGE = """
[project]
name = "tuner"
version = "1"
dependencies = ["greeting"]
scripts = { tune = "tuner:main" }
[build-system]
requires = ["uv_build"]
build-backend = "uv_build"
"""


def write_wheel(folder, name, version, *requires):
    folder.mkdir(parents=True, exist_ok=True)
    info = f"{name}-{version}.dist-info"
    metadata = [f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}", *(f"Requires-Dist: {r}" for r in requires)]
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{name}.py", f"VERSION = {version!r}\n")
        wheel.writestr(f"{info}/METADATA", "\n".join(metadata) + "\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


def local_index(folder):
    """Write two versions of `greeting`, and return the variables that make them the only packages available."""
    write_wheel(folder, "greeting", "1")
    write_wheel(folder, "greeting", "2")
    return {"PIP_CONFIG_FILE": os.devnull, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(folder), "UV_OFFLINE": "1"}


def write_files(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder
