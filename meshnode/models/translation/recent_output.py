"""A bounded in-memory store of recent model output, for clients that send back only its id.

It holds the reasoning signatures of tool calls, and the Responses items that `item_reference` may name. The ids are
random, so a caller can only retrieve output that it received. All endpoints of a process share one store, which
therefore survives a reload of the model settings.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from typing import Any

import msgspec

MAX_BYTES = 16 * 1024 * 1024
_ENTRY_OVERHEAD_BYTES = 256


class RecentOutput:
    """JSON values by id. The least recently used are evicted first."""

    def __init__(self, max_bytes: int = MAX_BYTES) -> None:
        self._free_bytes = max_bytes
        self._entries: OrderedDict[str, bytes] = OrderedDict()
        self._lock = threading.Lock()  # a process may run several nodes, each on its own thread

    def put(self, key: str, value: Any) -> None:
        """Store a copy of the value."""
        data = msgspec.json.encode(value)
        with self._lock:
            if key in self._entries:
                self._free_bytes += len(self._entries.pop(key)) + _ENTRY_OVERHEAD_BYTES
            self._entries[key] = data
            self._free_bytes -= len(data) + _ENTRY_OVERHEAD_BYTES
            while self._free_bytes < 0:
                self._free_bytes += len(self._entries.popitem(last=False)[1]) + _ENTRY_OVERHEAD_BYTES

    def get(self, key: str) -> Any:
        """Return the value, or None if it was never stored or has been evicted."""
        with self._lock:
            if key not in self._entries:
                return None
            self._entries.move_to_end(key)
            return msgspec.json.decode(self._entries[key])


recent_output = RecentOutput()
