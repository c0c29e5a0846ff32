"""The models and programs that a personal key may use.

The key's record has one list for both, in which a program is "program NAME". No model has such a name.
"""

from __future__ import annotations

from collections.abc import Iterable

from consensus.machines.api_keys import ApiKey

_PROGRAM = "program "


def scope_of(models: Iterable[str], programs: Iterable[str]) -> tuple[str, ...]:
    """Return `ApiKey.models` for a key that is limited to these models and programs."""
    return tuple(dict.fromkeys([*models, *(_PROGRAM + name for name in programs)]))


def models_of(key: ApiKey) -> list[str]:
    """Return the models that a key lists."""
    return [name for name in key.models if not name.startswith(_PROGRAM)]


def programs_of(key: ApiKey) -> list[str]:
    """Return the programs that a key lists."""
    return [name.removeprefix(_PROGRAM) for name in key.models if name.startswith(_PROGRAM)]


def may_call(key: ApiKey, program: str) -> bool:
    """Return whether a key may call a program. A program can use any model, so a limited key must list it."""
    return not key.models or _PROGRAM + program in key.models
