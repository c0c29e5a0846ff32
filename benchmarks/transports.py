"""The two transport modes that benchmarks compare, both with a mesh key."""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys

MODES = ("zeromq", "direct")
_VARIABLE = "BENCHMARK_NODE_SETTINGS"


@contextmanager
def environment(mode: str) -> Iterator[dict[str, str]]:
    """The environment for the processes of one mesh, with a temporary mesh key."""
    with tempfile.TemporaryDirectory() as folder:
        key_file = Path(folder, "mesh.key")
        save_keys(key_file, KeyFile((make_key(),)))
        yield {**os.environ, _VARIABLE: json.dumps({"key_file": str(key_file), "direct_links": mode == "direct"})}


def node_settings() -> dict[str, Any]:
    """The `Config` arguments that the parent process chose with `environment`, if any."""
    settings: dict[str, Any] = json.loads(os.environ.get(_VARIABLE, "{}"))
    return settings
