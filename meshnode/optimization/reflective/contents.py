"""Prepares what a reflection model sees, and checks what it returns, as DSPy's proposer does."""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from typing import Any

from meshnode.core.text.media import DATA_URL, unformatted
from meshnode.evaluation.results import plain

_SIGNATURES = {b"\x89PNG": "png", b"\xff\xd8\xff": "jpeg", b"GIF8": "gif"}
_BARE_IMAGE = re.compile(r"(?:iVBORw0KGg|/9j/|R0lGOD)[A-Za-z0-9+/=\s]{64,}")
_IMAGE_LINK = re.compile(r"https?://\S+\.(?:png|jpe?g|gif|webp)(?:\?\S*)?", re.IGNORECASE)
_IMAGE_REPR = re.compile(r"Image\(url='(https?://[^']+)'\)")  # a step's record of a linked `dspy.Image`
_THINKING = re.compile(r"<(/?)(?:think|thinking|thought|reasoning)>")


def image_url(value: Any) -> str | None:
    """Return the URL of a picture that is given as a URL, as bytes, in base64, or as a `dspy.Image`."""
    if type(value).__name__ == "Image" and isinstance(url := getattr(value, "url", None), str):
        return url
    if isinstance(value, str):
        if found := _IMAGE_REPR.fullmatch(value):
            return found[1]
        if (value.startswith("data:image/") and DATA_URL.fullmatch(value)) or _IMAGE_LINK.fullmatch(value):
            return value
        if _BARE_IMAGE.fullmatch(value):
            return _as_data_url(base64.b64decode("".join(value.split())[:8]), "".join(value.split()))
    return _as_data_url(value, base64.b64encode(value).decode()) if isinstance(value, bytes) else None


def _as_data_url(start: bytes, encoded: str) -> str | None:
    kind = next((kind for signature, kind in _SIGNATURES.items() if start.startswith(signature)), None)
    return None if kind is None else f"data:image/{kind};base64,{encoded}"


def without_media(value: Any, images: list[str]) -> Any:
    """Return a value in JSON's types, with a label for each picture or file. Adds new pictures' URLs to `images`."""
    if isinstance(value, str):
        value = unformatted(value)
    if (url := image_url(value)) is not None:
        if url not in images:
            images.append(url)
        return f"[picture {images.index(url) + 1}]"
    if isinstance(value, Mapping):
        return {str(name): without_media(inner, images) for name, inner in value.items()}
    if isinstance(value, list | tuple):
        return [without_media(inner, images) for inner in value]
    if isinstance(value, str):
        return DATA_URL.sub(lambda found: f"[{found[1]} data]", value)
    return f"[{len(value)} bytes]" if isinstance(value, bytes) else plain(value)


def without_thinking(response: str) -> str | None:
    """Return what follows a model's thinking, or None if that never ended. A chat template may have opened it."""
    if (first := _THINKING.search(response)) is None:
        return response
    if first[1]:
        return response[first.end() :].strip()
    if response[: first.start()].strip():
        return response  # an instruction that mentions the tag
    _, closed, rest = response.partition(f"</{first[0][1:]}")
    return rest.strip() if closed else None
