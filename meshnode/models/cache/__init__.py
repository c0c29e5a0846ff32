"""Distributed cache of LM responses, so that the mesh pays for each response only once.

    store           a node's shard, bounded in bytes and entries
    service         key placement and peer lookups
    worker_client   blocking access from worker processes, over `meshnode.models.worker_socket`

Keys and values are opaque bytes (see `meshnode.integrations.dspy.cache`). Lookups never raise: any timeout or failure
is a miss.
"""

from __future__ import annotations

ENTRY_BYTES = 1024 * 1024  # a larger value is not shared
KEY_BYTES = 32
#: Member tag of nodes that hold a cache shard. The value is the shard size in bytes.
TAG = "lm-cache"
#: Internal environment variable with the cache timeout of workers, in seconds; unset if the node has no cache.
WAIT_VARIABLE = "_MESHNODE_LM_CACHE_WAIT_S"
