"""Mesh-wide model access: any node can call a model that another node offers, without seeing its API key.

    request_types     requests, responses and the `Backend` interface that all layers share
    service           the interface to all models; loads and reloads this node's endpoints
    routing           picks an endpoint for each request, with retry and failover
    endpoints         this node's endpoints, and those of its peers
    middleware        throttle, timeouts, circuit breaker, retry, hedging, single flight
    responses         streams, token usage and errors
    limits            mesh-wide rate limits and budgets
    translation       converts between API formats
    providers         adapters for OpenAI-compatible servers, Anthropic, Gemini and plugins
    http_client       pooled HTTP connections to model servers
    python_api        chat, stream and embed; wrapped by `blocking_api` and `worker_client`

Request path, for a local and for a remote endpoint:

    gateway or Python -> service -> routing -> middleware -> provider -> model server
    gateway or Python -> service -> routing -> inference channel -> peer's middleware -> provider -> model server

Mesh-wide limits sit between an endpoint's throttle and its provider. They reserve quota before a request, and
`Answer.when_read` reports the token usage however the response ends.
"""
