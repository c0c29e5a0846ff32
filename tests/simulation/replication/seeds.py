"""The seeds of the replication simulations, which `SEEDS` and `FIRST_SEED` choose."""

from __future__ import annotations

import os

SEEDS = max(3, int(os.environ.get("SEEDS", "0")) // 50)  # each takes as long as fifty of the core alone
FIRST_SEED = int(os.environ.get("FIRST_SEED", "0"))
