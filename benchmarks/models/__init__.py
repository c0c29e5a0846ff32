"""Model gateway overhead, compared with LiteLLM's proxy and nginx."""
