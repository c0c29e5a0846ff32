"""Reads MESHNODE_SEEDS as `Config` does. Commands need it before they can afford to import that."""

from __future__ import annotations

import os

from meshnode.core.addresses import split_address
from meshnode.core.config.parsing import split_list, unquoted, variable_from_file
from meshnode.errors import ConfigError

SEEDS_VARIABLE = "MESHNODE_SEEDS"
_FILE_VARIABLE = f"{SEEDS_VARIABLE}_FILE"


def seeds_from_environment() -> tuple[str, ...]:
    """Return the seeds in the variable, or in the file that stands for it. Raises ConfigError."""
    text = unquoted(os.environ.get(SEEDS_VARIABLE, ""))
    file = unquoted(os.environ.get(_FILE_VARIABLE, ""))
    if file and not text:
        text = variable_from_file(_FILE_VARIABLE, file)
    seeds = split_list(text)
    try:
        for seed in seeds:
            split_address(seed)
    except ConfigError as error:
        raise ConfigError(f"{SEEDS_VARIABLE}: {error}") from None
    return seeds


def misspelled_variables() -> list[str]:
    """Return the variables that are set and resemble this one, such as MESHNODE_SEED."""
    stem = SEEDS_VARIABLE.removesuffix("S")
    similar = {name for name, value in os.environ.items() if value and name.upper().startswith(stem)}
    return sorted(similar - {SEEDS_VARIABLE, _FILE_VARIABLE})
