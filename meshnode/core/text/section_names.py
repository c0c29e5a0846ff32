"""Writes the names of configuration sections in messages, so that they can be pasted into a TOML file."""

from __future__ import annotations

import re


def model_section(name: str) -> str:
    """Return the header of a model's section: `[models.small]`, or `[models."qwen3:8b"]`."""
    return f"[models.{name}]" if re.fullmatch(r"[A-Za-z0-9_-]+", name) else f'[models."{name}"]'
