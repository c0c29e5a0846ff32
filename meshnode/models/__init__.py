"""Mesh-wide model access: any node can call a model that another node offers, without seeing its API key.

    request_types     requests, responses and the `Backend` interface that all layers share
    service           serves peers' requests and advertises this node's models (`advertisements`)
    dispatch          single flight, tracing, retry and failover; `routing` picks the endpoint
    prefix_balancer   weighs load against prompt cache hits, using the hashes of `prompt_prefixes`
    endpoints         this node's endpoints; `remote_endpoints` are those of its peers
    server_pool       several servers behind one endpoint
    middleware        throttle, timeouts, circuit breaker, retry, hedging, single flight
    verdicts          attributes each failure to the request, the endpoint or the account
    limits            mesh-wide rate limits and budgets
    refused_runs      the runs whose callers got a budget error
    api_fallback      uses `translation` for API formats that a provider lacks
    endpoint_profile  an endpoint's APIs, token limits and parameter rules; `catalog` queries those of peers
    providers         adapters for OpenAI-compatible servers, Anthropic, Gemini and plugins
    http_client       pooled HTTP connections to model servers
    python_api        chat, stream and embed; wrapped by `blocking_api` and `worker_client`

Request path, for a local and for a remote endpoint:

    gateway or Python -> service -> routing -> middleware -> provider -> model server
    gateway or Python -> service -> routing -> inference channel -> peer's middleware -> provider -> model server

Mesh-wide limits sit between an endpoint's throttle and its provider. They reserve quota before a request, and
`Answer.when_read` reports the token usage however the response ends.
"""
