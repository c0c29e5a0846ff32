"""Makes a job's Python processes repeatable and observes DSPy, then runs the `sitecustomize` that this one shadows.

This folder is first on a job's `sys.path`. Its modules run in the job's own interpreter, which may be as old as
Python 3.8 and lack meshnode, so they use only the standard library.
"""

from __future__ import annotations

import importlib.machinery
import importlib.util
import os
import sys


def _run_shadowed() -> None:
    here = os.path.dirname(os.path.realpath(__file__))
    others = [folder for folder in sys.path if os.path.realpath(folder) != here]
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize", others)
    if spec is not None and spec.loader is not None:
        module = sys.modules["sitecustomize"] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    importlib.import_module("_meshnode_clients").install()
    if "_MESHNODE_JOB_SEED" in os.environ:
        _is_in_place = "_MESHNODE_JOB_REPLACED" in os.environ
        _by_kind = (
            ["_meshnode_shell", "_meshnode_trust"] if _is_in_place else ["_meshnode_tracebacks", "_meshnode_downloads"]
        )
        for _name in ("_meshnode_callers", "_meshnode_seeds", *_by_kind):
            importlib.import_module(_name).install()
        for _name in ("_meshnode_notes", "_meshnode_order", "_meshnode_sockets"):
            importlib.import_module(_name).install()
        importlib.import_module("_meshnode_hooks").when_imported(
            "dspy.evaluate.evaluate", lambda module: importlib.import_module("_meshnode_evaluations").install(module)
        )
        importlib.import_module("_meshnode_hooks").patch_dspy("JOB_SCORES")
        for _name in ("dspy.teleprompt", "meshnode.integrations.dspy.teleprompters"):
            importlib.import_module("_meshnode_hooks").when_imported(
                _name, lambda module: importlib.import_module("_meshnode_evaluations").observe_optimizers(module)
            )
    elif "_MESHNODE_JOB_WORKER" in os.environ:  # its tasks differ between attempts, so seeds would not help
        for _name in ("_meshnode_callers", "_meshnode_notes"):
            importlib.import_module(_name).install()
    _run_shadowed()
