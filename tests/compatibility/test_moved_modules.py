"""Import paths of earlier releases resolve to today's modules."""

from importlib import import_module

import pytest

import meshnode
from meshnode._moved import MOVED


def test_an_old_path_yields_the_same_module_object():
    for old, new in MOVED.items():
        module = import_module(f"meshnode.{old}")
        assert module is import_module(f"meshnode.{new}")
        assert module.__name__ == module.__spec__.name == f"meshnode.{new}"


def test_a_submodule_of_a_moved_package_is_not_loaded_twice():
    assert import_module("meshnode.storage.runs") is import_module("meshnode.runs.store.runs")


def test_an_old_module_is_an_attribute_without_an_import(monkeypatch):
    monkeypatch.delitem(vars(meshnode), "variables", raising=False)
    assert meshnode.variables is import_module("meshnode.state.variables")


def test_a_missing_submodule_is_reported_by_the_requested_path():
    with pytest.raises(ModuleNotFoundError, match=r"meshnode\.runs\.store\.missing"):
        import_module("meshnode.runs.store.missing")
