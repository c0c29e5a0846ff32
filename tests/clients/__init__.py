"""Third-party clients and recorded vendor traffic against the gateway. `make clients` provides their environment."""
