"""Automatic tuning of a node's parameters, within configured bounds.

    node statistics -> controllers (pure) -> proposals -> engine -> parameters and decision log

    proposals          the controller interface
    engine             applies modes and bounds, measures effects, rolls back
    parameters         tunable settings
    decision_log       persisted decisions
    worker_count       worker processes, using demand_forecast
    model_choice       the preferred model of a group, using model_quality
    cache_size         the cache size
    concurrency_limit  concurrency per endpoint, using concurrency_search
    service            runs the engine on a node

Each node tunes itself, so no leader is needed. The pure modules have no clock or I/O, and the simulator in
`tests/simulation/controllers` drives the same code.
"""

from __future__ import annotations
