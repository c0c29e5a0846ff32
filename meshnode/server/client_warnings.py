"""Reads a client's warnings about the input of the run that it requests, which are in a header."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.run_warnings import HEADER
from meshnode.errors import InvalidInput


def client_warnings(headers: Mapping[str, str]) -> list[str]:
    """Return the warnings that the run should store. Raises InvalidInput."""
    try:
        return msgspec.json.decode(headers.get(HEADER, "[]"), type=list[str])
    except UNDECODABLE:
        raise InvalidInput(f"the header {HEADER} is invalid; send a JSON list of strings, or leave it out") from None
