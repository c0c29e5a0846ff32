"""How the patches of DSPy interact with imports."""

import gc
import sys
from importlib.util import find_spec
from types import ModuleType, SimpleNamespace

from meshnode.core.import_hooks import when_imported
from meshnode.integrations.dspy_patches import hooks, table


def plus_one(original):
    return original() + 1


def test_a_function_is_wrapped_while_modules_are_added(monkeypatch):
    """Before Python 3.12 any allocation may collect garbage, during which another thread can run."""
    module = ModuleType("dspy.made_up")
    module.execute = lambda: 1
    modules = {module.__name__: module, **sys.modules, **{f"filler_{number}": module for number in range(5000)}}

    def import_one(*_):
        modules[f"imported_{len(modules)}"] = module

    with monkeypatch.context() as patch:
        patch.setattr(sys, "modules", modules)
        patch.setattr(hooks, "installed", [])
        gc.callbacks.append(import_one)
        try:
            hooks.install(table.Feature("adding", table.Hook("dspy.made_up:execute", f"{__name__}:plus_one")))
        finally:
            gc.callbacks.remove(import_one)
        assert module.execute() == 2


def test_a_missing_module_is_searched_once_for_each_of_its_hooks(monkeypatch):
    searches = []
    counter = SimpleNamespace(find_spec=lambda name, *_: searches.append(name))
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, counter])
    for _ in range(5):
        when_imported("renamed_module", lambda: None)
    assert find_spec("renamed_module") is None
    assert searches.count("renamed_module") <= 6
