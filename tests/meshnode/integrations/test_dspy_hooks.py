"""Wrapping DSPy's functions while other threads import modules."""

import gc
import sys
from types import ModuleType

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
