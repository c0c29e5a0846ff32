"""The `models`, `ask`, `spend` and `lm` commands."""
