"""Warnings about settings that expose a node."""

from __future__ import annotations

import pytest

from meshnode import Config
from meshnode.server.exposure import exposures

PAID = {"gpt": {"key_env": "SOME_KEY"}}


@pytest.mark.parametrize(
    ("settings", "subjects"),
    [
        ({"model_urls": {"free": "http://127.0.0.1:1/v1"}}, []),
        ({"http_bind": "0.0.0.0", "http_read": "open"}, ["HTTP reads"]),
        ({"http_bind": "0.0.0.0"}, []),
        ({"models": PAID}, []),
        ({"models": PAID, "key_file": "mesh.key"}, []),
        ({"models": PAID, "key_file": "mesh.key", "insecure": 1}, ["provider key"]),
    ],
)
def test_exposures(settings: dict, subjects: list[str]) -> None:
    assert [one.subject for one in exposures(Config(**settings))] == subjects
