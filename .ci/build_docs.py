"""Builds the documentation site into build/docs/site with Zensical, and fails on any warning.

The pages are written to be read in a checkout too, and link to files outside docs/. So the site's source is a copy of
the README and of everything that it links to, directly or not, at the same paths.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
BUILD = ROOT / "build/docs"
START = ("README.md", "docs/site.css", "meshnode/server/dashboard/icon.svg")
LINK = re.compile(r"\]\(([^)#:\s]+)(?:#[^)]*)?\)")
CODE = re.compile(r"`[^`]+`")


def for_python_markdown(page: str) -> str:
    """Unescape the pipes in tables' code spans: GitHub requires the backslash, and Python-Markdown would show it."""
    return re.sub(r"(?m)^\|.*", lambda row: CODE.sub(lambda code: code[0].replace(r"\|", "|"), row[0]), page)


def copy_sources() -> None:
    """Copy the start files and all that they link to. Zensical reports links to missing files."""
    waiting = [ROOT / name for name in START]
    while waiting:
        source = waiting.pop()
        target = BUILD / "source" / source.relative_to(ROOT)
        if target.exists() or not source.is_file():
            continue
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix != ".md":
            shutil.copyfile(source, target)
            continue
        page = source.read_text(encoding="utf-8")
        target.write_text(for_python_markdown(page), encoding="utf-8")
        waiting += [(source.parent / link).resolve() for link in LINK.findall(page)]


def main() -> int:
    """Build the site from scratch, and return Zensical's exit code."""
    shutil.rmtree(BUILD, ignore_errors=True)
    copy_sources()
    shutil.copyfile(ROOT / "docs/site.toml", BUILD / "zensical.toml")
    return subprocess.run([sys.executable, "-m", "zensical", "build", "--strict"], cwd=BUILD, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
