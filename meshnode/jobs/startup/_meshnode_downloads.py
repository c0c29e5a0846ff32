"""Keeps a job's cleanup of its Hugging Face cache away from the files of its host's user.

Across file systems, the job's cache has symbolic links to the user's large files. Older versions of huggingface_hub
follow those links when they delete a revision.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from _meshnode_hooks import wrap  # type: ignore[import-not-found] # top-level in a job


def _execute(original: Callable[[Any], None], strategy: Any) -> None:
    if caches := {snapshot.parents[2] for snapshot in strategy.snapshots}:
        inside = frozenset(blob for blob in strategy.blobs if not caches.isdisjoint(blob.parents))
        strategy = dataclasses.replace(strategy, blobs=inside)
    original(strategy)


def install() -> None:
    """Make the library delete only what lies inside the cache that it has scanned."""
    wrap("huggingface_hub.utils._cache_manager", "DeleteCacheStrategy.execute", _execute)
