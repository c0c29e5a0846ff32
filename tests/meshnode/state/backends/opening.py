"""Opens backends that are expected to fail."""

from __future__ import annotations

import re

import pytest

import meshnode


async def open_until_it_fails_with(url: str, message: str) -> meshnode.MeshError:
    """Return the error that matches `message`. A timeout that expires during the first attempt has no diagnosis yet."""
    for timeout_s in (0.25, 1, 4, 16):
        with pytest.raises(meshnode.MeshError) as caught:
            async with meshnode.variables_at(url, timeout_s=timeout_s):
                pass
        if re.search(message, str(caught.value)):
            return caught.value
    raise caught.value
