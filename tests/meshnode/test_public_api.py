"""The names available after `import meshnode`, and the names of earlier releases."""

import subprocess
import sys
from pkgutil import resolve_name
from types import SimpleNamespace

import pytest

from meshnode.models.providers import health_check_of

NAMES = ("runs.load", "account.step", "recovery.category_of", "usage.count", "pipelines.Pipeline", "nope")


@pytest.mark.slow
def test_public_modules_need_no_separate_import():
    code = "import meshnode; " + "; ".join(f"meshnode.{name}" for name in NAMES)
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert "module 'meshnode' has no attribute 'nope'" in done.stderr.splitlines()[-1]


@pytest.mark.parametrize(
    ("owner", "former", "current"),
    [
        ("meshnode:Node", "standing", "phase"),
        ("meshnode.account:AccountRecorder", "told", "result"),
        ("meshnode.optimisation.results", "OptimisationProgress", "OptimizationProgress"),
        ("meshnode.optimisation.results", "OptimisationResult", "OptimizationResult"),
        ("meshnode.runs", "KeptRun", "StoredRun"),
        ("meshnode.runs:StoredRun", "every", "iter_raw_rows"),
        ("meshnode.runs:StoredRun", "finished", "raw_rows"),
        ("meshnode.state.sessions:Session", "here", "activate"),
        ("meshnode.workers.ecosystems.blocking_api:BlockingEcosystems", "look", "status"),
        ("meshnode.workers.ecosystems.service:Ecosystems", "look", "status"),
    ],
)
def test_a_former_name_is_an_alias_of_the_current_one(owner, former, current):
    found = resolve_name(owner)
    assert getattr(found, former) is getattr(found, current)


@pytest.mark.parametrize("name", ["is_reachable", "is_there"])
def test_a_provider_plugin_may_use_either_name_for_its_health_check(name):
    assert health_check_of(SimpleNamespace(**{name: print})) is print
    assert health_check_of(SimpleNamespace()) is None
