"""The `eval` and `run` commands."""
