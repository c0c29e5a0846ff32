"""Distributed cache of LM responses, so that the mesh pays for each response only once.

    store           a node's shard, bounded in bytes and entries
    service         key placement and peer lookups
    worker_client   blocking access from worker processes, over `meshnode.models.worker_socket`

Keys and values are opaque bytes (see `meshnode.integrations.dspy.cache`). Lookups never raise: any timeout or failure
is a miss.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

DEFAULT_SHARD_BYTES = 64 * 1024 * 1024
ENTRY_BYTES = 1024 * 1024  # a larger value is not shared
KEY_BYTES = 32
#: Member tag of nodes that hold a cache shard. The value is the shard size in bytes.
TAG = "lm-cache"
#: Internal environment variable with the cache timeout of workers, in seconds; unset if the node has no cache.
WAIT_VARIABLE = "_MESHNODE_LM_CACHE_WAIT_S"


def shard_bytes(config: Config, *, has_programs: bool) -> int:
    """Return the size of a node's shard, or 0. Without one, each host would pay again for what DSPy caches locally."""
    if config.role == "client":
        return 0
    if config.lm_cache is not None:
        return int(config.lm_cache)
    return DEFAULT_SHARD_BYTES if config.workers and (has_programs or config.accept_apps is not None) else 0
