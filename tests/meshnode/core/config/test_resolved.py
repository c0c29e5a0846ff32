"""A node runs with the values of a Config that was made in another process."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from meshnode import Config
from meshnode.core.config.resolved import Settled, told


def test_what_was_told_is_what_would_have_been_read_here() -> None:
    here = Config(seeds=["a:1", "b:2"], tags={"x": "y"}, data_dir=Path("d"), port=0, lm_cache="1MiB")
    there = Settled(json.loads(json.dumps(told(here))))
    for name, value in dict(here).items():
        assert (name, type(getattr(there, name)), getattr(there, name)) == (
            name, int if name == "lm_cache" else type(value), value,
        )  # fmt: skip
    assert there.model_dump(mode="json") == here.model_dump(mode="json")
    assert (there.sources, there.model_fields_set) == (here.sources, here.model_fields_set)
    with pytest.raises(AttributeError, match="does not change"):
        there.port = 1
    with pytest.raises(AttributeError, match="nothing_of_ours"):
        _ = there.nothing_of_ours
