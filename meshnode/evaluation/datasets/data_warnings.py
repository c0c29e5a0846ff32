"""Warns of data that was read, but may not mean what the user intends."""

from __future__ import annotations

import warnings

from meshnode.core.run_warnings import current_warnings


class DataWarning(UserWarning):
    """A file was read using a guess that the user should check."""


def warn_of_data(message: str) -> None:
    """Issue a DataWarning, and store it with the run that is reading the data, if any."""
    warnings.warn(message, DataWarning, stacklevel=2)
    current_warnings().add(message, is_shown=True)
