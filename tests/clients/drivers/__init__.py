"""One driver per client. Each runs as its own process and prints a JSON line per check."""
