"""Provider SDKs, imported on first use: `from tests.support.lazy import anthropic, openai`.

Every pytest worker imports every test module. These packages take seconds to import, and few tests need them.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any


class LazyModule:
    """A proxy for a module's public names. Unlike importlib's LazyLoader, it stays lazy while pytest inspects it."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, attribute: str) -> Any:
        if attribute.startswith(("_", "pytest")):
            raise AttributeError(attribute)
        return getattr(import_module(self._name), attribute)


anthropic = LazyModule("anthropic")
openai = LazyModule("openai")
