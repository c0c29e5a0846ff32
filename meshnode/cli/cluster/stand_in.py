"""Keeps the responses of a local cluster's stand-in model from passing for the vendor's."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Collection
from pathlib import Path

from meshnode.core.config.vendors import VENDORS
from meshnode.core.host.local_cluster import running_cluster_nodes
from meshnode.core.host.node_registry import cluster_record
from meshnode.core.host.user_directories import cache_dir

IMITATED = VENDORS["openai"]  # the stand-in takes this vendor's place


def stand_in_caches() -> Path:
    """Return the directory of the DSPy caches that hold the stand-in's responses."""
    return cache_dir().absolute() / "cluster" / "dspy-cache"


def prepare_for_stand_in(seeds: Collection[str], warn: Callable[[str], object]) -> None:
    """Prepare this process to run a user's program on the mesh of these seeds, if the stand-in will respond to it."""
    record = cluster_record()
    is_cluster = any(node["gossip"] in seeds for node in running_cluster_nodes())
    if not is_cluster or not record.get("stand_in"):
        return
    # DSPy caches by the model's name, so a later run with a real key or its own server would get these responses.
    os.environ["DSPY_CACHEDIR"] = str(stand_in_caches() / secrets.token_hex(8))
    key = IMITATED.key_variable(os.environ)
    if key is not None:
        warn(
            f"the local cluster's stand-in responds in place of OpenAI; to use your {key}, add --no-mesh, or run "
            "`meshnode cluster up --provider openai`"
        )
