"""Installs packages into a virtual environment: `PYTHON .ci/install.py VENV PIP-INSTALL-ARGUMENTS...`.

uv is several times faster than pip, but does not read pip's configuration. This script installs uv with the pip of the
Python that runs it, translates pip's index, proxy and certificate settings, and falls back to pip if uv fails.
INSTALLER=pip uses pip alone.

PINS=FILE restricts the packages, the installers and the build tools to the versions in that file. If those cannot be
installed, the script says so and uses the ranges. An environment that has ever used them has a file `unpinned`.
"""

from __future__ import annotations

import ast
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

#: Environment variables rather than flags, because an index URL may contain a password.
UV_VARIABLES = {
    "index-url": ["UV_INDEX_URL"],
    "extra-index-url": ["UV_EXTRA_INDEX_URL"],
    "constraint": ["UV_CONSTRAINT"],
    "trusted-host": ["UV_INSECURE_HOST"],
    "cert": ["SSL_CERT_FILE"],
    "client-cert": ["SSL_CLIENT_CERT"],
    "proxy": ["HTTP_PROXY", "HTTPS_PROXY"],
}
#: Settings that do not affect which packages are installed, or from where.
IGNORED = {
    *("break-system-packages", "cache-dir", "config-file", "default-timeout", "disable-pip-version-check"),
    *("no-cache-dir", "no-color", "no-input", "progress-bar", "quiet", "require-virtualenv", "retries"),
    *("root-user-action", "timeout"),
}


def pip_settings(listing: str) -> dict[str, str]:
    """Parse the output of `pip config list` into the settings that apply to `pip install`."""
    entries = [line.partition("=") for line in listing.splitlines()]
    return {
        key.removeprefix(section): ast.literal_eval(value)
        for section in ("global.", "install.", ":env:.")  # in ascending precedence
        for key, _, value in entries
        if key.startswith(section)
    }


def uv_environment(settings: dict[str, str]) -> dict[str, str] | None:
    """Translate pip's settings for uv; None if one has no translation, so that pip must do the work."""
    environment = {"UV_INDEX_STRATEGY": "unsafe-best-match"}  # pip's rule: the best version across all indexes
    for name, value in settings.items():
        if name == "find-links":  # pip ignores a missing directory; uv fails
            if links := [link for link in value.split() if "://" in link or Path(link).exists()]:
                environment["UV_FIND_LINKS"] = ",".join(links)
        elif name in UV_VARIABLES:
            environment |= dict.fromkeys(UV_VARIABLES[name], " ".join(value.split()))
        elif name not in IGNORED:
            return None
    return environment


def uv_settings() -> dict[str, str] | None:
    """Return the variables that give uv this interpreter's pip settings; None if they cannot be read or translated."""
    config = subprocess.run([sys.executable, "-m", "pip", "config", "list"], capture_output=True, text=True)
    return None if config.returncode else uv_environment(pip_settings(config.stdout))


def constraint(pins: str) -> list[str]:
    """Return the option that applies a file of pins, if there is one."""
    return ["--constraint", pins] if pins else []


def install_with_uv(python: Path, arguments: Sequence[str], pins: str) -> bool:
    """Return whether the installation succeeded."""
    if os.environ.get("INSTALLER") == "pip" or (environment := uv_settings()) is None:
        return False
    uv = shutil.which("uv", path=os.pathsep.join([str(python.parent), str(Path(sys.executable).parent)]))
    if uv is None:
        bootstrap = [sys.executable, "-m", "pip", "--python", python, "install", "--only-binary", ":all:", "uv"]
        if subprocess.run([*bootstrap, *constraint(pins)], capture_output=True).returncode:
            return False
        uv = str(python.with_name("uv"))
    command = [uv, "pip", "install", "-q", "--python", python, *constraint(pins), *arguments]
    environment |= {"UV_BUILD_CONSTRAINT": pins} if pins else {}
    return subprocess.run(command, env=os.environ | environment).returncode == 0


def install_with_pip(python: Path, arguments: Sequence[str], pins: str) -> bool:
    """Return whether the installation succeeded."""
    sys.stderr.write("installing with pip, which is slower than uv\n")
    subprocess.run([python, "-m", "ensurepip"], stdout=subprocess.DEVNULL, check=True)
    install = [python, "-m", "pip", "install", "-q", "--disable-pip-version-check", *constraint(pins)]
    environment = {"PIP_BUILD_CONSTRAINT": os.path.abspath(pins)} if pins else {}
    return subprocess.run([*install, "--no-compile", *arguments], env=os.environ | environment).returncode == 0


def main(venv: str, *arguments: str) -> int:
    """Return the exit code."""
    python = Path(venv, "bin", "python").absolute()

    def install(pins: str) -> bool:
        return install_with_uv(python, arguments, pins) or install_with_pip(python, arguments, pins)

    if pins := os.environ.get("PINS", ""):
        if install(pins):
            return 0
        sys.stderr.write(f"could not install the versions in {pins}; using the ranges, which may give untested ones\n")
    Path(venv, "unpinned").touch()
    return 0 if install("") else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
