"""A cache of language models' answers that the nodes of a mesh share: what one has paid for, none pays for again.

    store      a node's own part: least recently used goes first, bounded in bytes and in entries
    service    who holds what, and asking them; over `meshnode.mesh`
    worker_client   blocking access from worker processes, over `meshnode.models.worker_socket`

Keys and values are bytes here; what they mean is the business of who puts them (`meshnode.integrations.dspy.cache`).
Nothing of this is ever an error to who asks: what is late, lost, full or gone is a miss.
"""

from __future__ import annotations

ENTRY_BYTES = 1024 * 1024  # a larger value is not shared
KEY_BYTES = 32
#: Member tag of nodes that hold a cache shard. The value is the shard size in bytes.
TAG = "lm-cache"
#: Internal environment variable with the cache timeout of workers, in seconds; unset if the node has no cache.
WAIT_VARIABLE = "_MESHNODE_LM_CACHE_WAIT_S"
