"""The throughput of one coordinator."""
