"""Warnings about settings that expose a node, and recipes that must avoid them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from meshnode import Config
from meshnode.server.exposure import exposures

ROOT = Path(__file__).parents[3]
PAID = {"gpt": {"key_env": "SOME_KEY"}}


@pytest.mark.parametrize(
    ("settings", "subjects"),
    [
        ({"model_urls": {"free": "http://127.0.0.1:1/v1"}}, []),
        ({"http_bind": "0.0.0.0"}, ["HTTP reads"]),
        ({"http_bind": "0.0.0.0", "http_read": "token"}, []),
        ({"models": PAID}, ["provider key"]),
        ({"models": PAID, "key_file": "mesh.key"}, []),
        ({"models": PAID, "key_file": "mesh.key", "insecure": 1}, ["provider key"]),
    ],
)
def test_exposures(settings: dict, subjects: list[str]) -> None:
    assert [one.subject for one in exposures(Config(**settings))] == subjects


def test_every_recipe_that_leaves_loopback_authenticates_reads() -> None:
    patterns = ("README.md", "docs/*.md", "docker/*.md", "docker/*ml", "docker/Dockerfile", "meshnode/testing/*.py")
    paragraphs = [part for one in patterns for file in ROOT.glob(one) for part in file.read_text().split("\n\n")]
    recipes = [part for part in paragraphs if re.search(r"(?i)http.bind.{1,10}0\.0\.0\.0", part)]
    assert len(recipes) >= 4
    assert [part for part in recipes if not re.search(r"(?i)http.read.{1,10}token", part)] == []
