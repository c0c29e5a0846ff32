"""Composable middleware for model backends. Each layer has one concern, and users can add their own.

    throttle          adaptive concurrency limit; `fair_queue` orders the requests that wait
    oversized         keeps a request above the whole token quota from throttling the others
    timeouts          first-token, inter-token and total timeouts
    circuit_breaker   stops sending requests to a failing server until it recovers
    retry             retry and failover, never after the first token
    hedging           sends a second request when the first is unusually slow
    attempt_limit     bounds the billed attempts for a request that its caller repeats
    single_flight     deduplicates and caches identical requests
    redaction         removes secrets from a provider's errors; wraps the provider directly

The first four run on the endpoint's node, so they apply to all callers. Retries happen only on the node where the
request originated (`meshnode.models.routing.dispatch`).
"""
