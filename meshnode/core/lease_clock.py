"""The clock for leases, which must keep running while the host is suspended."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

#: Monotonic seconds. Unlike `time.monotonic`, CLOCK_BOOTTIME counts a suspension, and so does macOS's CLOCK_MONOTONIC.
lease_clock: Callable[[], float] = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
