"""The `optimize`, `demos` and `promote` commands."""
