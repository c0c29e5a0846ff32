"""Keeps a caller's text from making a node read a file or fetch a URL.

DSPy finds media by markers in a prompt's text, so any string can claim to be the file at some path. The check is made
where DSPy parses the prompt, because a marker may be split over inputs, or repeated by a model. LiteLLM downloads
linked media for the vendors that take no links.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Mapping
from typing import Any

from meshnode.core.import_hooks import when_imported
from meshnode.errors import InvalidInput

_MARKERS = "dspy.adapters.types.base_type"
_DOWNLOADS = "litellm.litellm_core_utils.prompt_templates.image_handling"
_DOWNLOAD_LIMIT = "MAX_IMAGE_URL_DOWNLOAD_SIZE_MB"  # LiteLLM's setting; 0 allows no download

_own_paths: set[str] = set()  # those that the `format` method of a `dspy.Type` has named


@functools.cache
def guard_files() -> None:
    """Refuse the paths in prompts that no code of this process has put there."""
    when_imported(_MARKERS, _wrap_markers)


def guard_downloads() -> None:
    """Turn off LiteLLM's downloads, unless the node's environment sets their limit."""
    if _DOWNLOAD_LIMIT not in os.environ:
        when_imported(_DOWNLOADS, lambda: setattr(sys.modules[_DOWNLOADS], _DOWNLOAD_LIMIT, 0))


def _wrap_markers() -> None:
    module: Any = sys.modules[_MARKERS]
    if hasattr(module, "part_from_dict"):  # the parts of DSPy 3.4 have no paths
        module.part_to_dict = functools.partial(_written, module.part_to_dict)
        module.part_from_dict = functools.partial(_parsed, module.part_from_dict)


def _written(original: Callable[[Any], Any], part: Any) -> Any:
    fields = original(part)
    _own_paths.update(_paths_in(fields))
    return fields


def _parsed(original: Callable[[Any], Any], fields: Any) -> Any:
    if not _own_paths.issuperset(_paths_in(fields)):
        raise InvalidInput("a value refers to a file, which a node never reads; give its content as a data URL")
    return original(fields)


def _paths_in(part: Any) -> list[str]:
    if isinstance(part, list):
        return [path for item in part for path in _paths_in(item)]
    if not isinstance(part, Mapping):
        return []
    own = [] if part.get("path") is None else [str(part["path"])]
    return own + _paths_in(part.get("content"))
