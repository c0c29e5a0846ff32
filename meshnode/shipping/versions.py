"""The package versions of an environment, which a job stores so that its later attempts send the same requests."""

from __future__ import annotations

import re
import site
from collections.abc import Iterable
from pathlib import Path

import msgspec
from packaging.utils import canonicalize_name

_MODEL_CLIENTS = ("dspy", "litellm", "openai", "anthropic", "gepa")  # named first in a warning


class Versions(msgspec.Struct, frozen=True):
    """Installed packages by name. requirements: identifies the list from which they were resolved, on any host."""

    requirements: str = ""
    packages: dict[str, str] = {}

    def differences(self, earlier: Versions) -> str:
        """Describe the packages that had another version earlier, or return an empty string."""
        names = [name for name, version in self.packages.items() if earlier.packages.get(name, version) != version]
        names.sort(key=lambda name: (name not in _MODEL_CLIENTS, name))
        listed = ", ".join(f"{name} {self.packages[name]} instead of {earlier.packages[name]}" for name in names[:5])
        return listed + (f" and {len(names) - 5} more" if len(names) > 5 else "")


def installed_packages(site_folders: Iterable[Path]) -> dict[str, str]:
    """Return the versions of the packages that came from an index. The first folder takes precedence."""
    found = distributions(site_folders).items()
    return {name: version for name, (version, info) in found if not (info / "direct_url.json").exists()}


def distributions(site_folders: Iterable[Path]) -> dict[str, tuple[str, Path]]:
    """Return the version and the metadata folder of each installed package. The first folder takes precedence."""
    found: dict[str, tuple[str, Path]] = {}
    for info in (info for folder in site_folders for info in sorted(folder.glob("*-info"))):
        if named := re.fullmatch(r"(\w.*?)-(\d[^-]*)(-py.*)?", info.stem):
            found.setdefault(canonicalize_name(named[1]), (named[2], info))
    return found


def node_site_folders() -> list[Path]:
    """Return the folders of the node's own packages."""
    return [
        Path(one) for one in (*([site.getusersitepackages()] if site.ENABLE_USER_SITE else []), *site.getsitepackages())
    ]
