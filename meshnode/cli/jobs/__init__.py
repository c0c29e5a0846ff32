"""The `submit` and `logs` commands."""
