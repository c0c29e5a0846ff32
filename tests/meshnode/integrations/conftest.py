"""Skips an integration's tests when its library is not installed."""

from __future__ import annotations

from importlib.util import find_spec

collect_ignore = [] if find_spec("dspy") else ["dspy"]
