"""The model gateway: an OpenAI- and Anthropic-compatible API for all of the mesh's models.

    app               the routes under /v1, as an ASGI app
    error_formats     errors in each vendor's format
    api_key           the shared API key and its file
    authentication    checks shared and personal keys
    revocation        ends a revoked key's pending requests
    response_owners   keeps stored responses private to their user
    http              the HTTP server and its limits

`meshnode.server.access_control` checks hosts and origins first. Request and response bodies pass through unchanged,
including unknown fields.
"""
