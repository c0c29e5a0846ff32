"""How to speak to a model server: one protocol, and a provider for each vendor's interface.

    openai       OpenAI, Azure, and the many servers that are compatible: bodies pass through as they are
    anthropic    messages pass through, chats are translated
    gemini       chats and embeddings are translated

Others come with installed packages: an entry point in the group `meshnode.providers` names a function that takes the
endpoint's `ModelSettings` and its key, and returns a `Provider`; `api = "its name"` in a section chooses it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from importlib.metadata import entry_points
from typing import Protocol, TypeAlias, runtime_checkable

from meshnode.core.config.models import ModelSettings
from meshnode.errors import ConfigError
from meshnode.models.providers.anthropic import Anthropic
from meshnode.models.providers.gemini import Gemini
from meshnode.models.providers.openai import OpenAI
from meshnode.models.request_types import Answer, Call, Form

GROUP = "meshnode.providers"


class Provider(Protocol):
    """One endpoint. Each of the three answers as a `Backend` does. forms: the interfaces it speaks."""

    @property
    def forms(self) -> Collection[Form]:
        """A call in another form is translated to "chat" before it comes here."""
        ...

    async def generate(self, call: Call) -> Answer:
        """A whole answer."""
        ...

    async def stream(self, call: Call) -> Answer:
        """An answer as it comes."""
        ...

    async def embed(self, call: Call) -> Answer:
        """Vectors of texts."""
        ...

    async def aclose(self) -> None:
        """Hang up."""
        ...


@runtime_checkable
class Findable(Protocol):
    """A provider that can tell whether its server answers, at no cost. Of another a call now and then finds out."""

    async def is_there(self) -> bool:
        """Ask it. Raises nothing."""
        ...


Make: TypeAlias = Callable[[ModelSettings, str | None], Provider]
_OURS: dict[str, Make] = {"openai": OpenAI, "azure": OpenAI, "anthropic": Anthropic, "gemini": Gemini}


def provider_of(settings: ModelSettings, key: str | None = None) -> Provider:
    """The provider that an endpoint's settings ask for. Raises ConfigError."""
    make = _OURS.get(settings.api)
    if make is None:
        others = entry_points(group=GROUP)
        if settings.api not in others.names:
            known = ", ".join(sorted({*_OURS, *others.names}))
            raise ConfigError(f"api {settings.api!r}: there is no such provider; there is {known}")
        make = others[settings.api].load()
    return make(settings, key)
