"""Startup tuning leaves the garbage collector as the process or its app configured it."""

import gc

import pytest

from meshnode.core.runtime.garbage_collection import infrequent_collections


def test_threshold_is_restored_after_a_failed_import() -> None:
    before = gc.get_threshold()
    with pytest.raises(ImportError), infrequent_collections():
        raise ImportError
    assert gc.get_threshold() == before


def test_threshold_set_by_an_app_is_preserved() -> None:
    before = gc.get_threshold()
    try:
        with infrequent_collections():
            gc.set_threshold(123)
        assert gc.get_threshold()[0] == 123
    finally:
        gc.set_threshold(*before)
