"""The embedded model, which lets everything run on a fresh machine without an API key or a download.

    nearest_neighbour   the model (not an LLM): returns the label of the prompt's nearest demonstration
    prompt_parsing      parses the supported prompt formats and formats responses
    rate_limits         server settings, rate limiter and counters
    api                 OpenAI-compatible HTTP API
    server              runs the API as a process or on a running event loop

Programs call it over HTTP with a base URL, API key and model name, exactly as they call a real endpoint.
"""
