"""A node's HTTP server: the API, model gateway, dashboard, health checks and metrics."""
