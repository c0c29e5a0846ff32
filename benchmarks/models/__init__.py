"""The model gateway, compared with other gateways and routers in front of the same simulated servers."""
