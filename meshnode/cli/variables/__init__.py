"""The `vars` commands."""
