"""Every released name, command, flag, route and setting still exists and accepts the same arguments."""

import json
import threading

import dspy
import pytest

from meshnode.evaluation.metrics import normalize
from meshnode.integrations.dspy.optimizers import MeshEvaluate
from meshnode.jobs.api import Jobs
from tests.compatibility.releases import HERE, RELEASES
from tests.compatibility.surface import interfaces, parameters, python_api

# A private cache entry that lacked an underscore: no public function accepted or returned it.
INTERNAL = "meshnode.integrations.dspy.link.Built"


def surface_of(release):
    """The public API that surface.py recorded for a release."""
    return json.loads((HERE / "stored" / release / "surface.json").read_text())


def incompatibility(old, new):
    """The reason why a call that was valid for the old parameters is not for the new ones; None if all are."""
    if old is None:
        return None
    if new is None:
        return "not callable"
    names, kinds = [name for name, _, _ in new], [kind for _, kind, _ in new]
    for position, (name, kind, _) in enumerate(old):
        if kind.startswith("VAR_"):
            if kind not in kinds:
                return f"{name} is gone"
        elif name not in names:
            return f"{name} is gone"
        elif kinds[names.index(name)] not in (kind, "POSITIONAL_OR_KEYWORD"):
            return f"{name} is passed differently"
        elif kind != "KEYWORD_ONLY" and names.index(name) != position:
            return f"{name} has moved"
    required = {name for name, _, is_optional in old if not is_optional}
    added = [name for name, kind, is_optional in new if not (name in required or is_optional or "VAR_" in kind)]
    return f"{added[0]} is required" if added else None


@pytest.mark.parametrize("release", RELEASES)
def test_every_released_name_accepts_its_released_arguments(release):
    old = {name: value for name, value in surface_of(release)["python"].items() if not name.startswith(INTERNAL)}
    new = python_api(name for name in old if name.rpartition(".")[0] not in old)
    assert len(old) > 500
    assert old.keys() - new.keys() == set()
    # An enum's constructor is the standard library's, and differs between Python versions.
    old = {name: one for name, one in old.items() if ["qualname", "KEYWORD_ONLY", True] not in (one or ())}
    assert {name: reason for name in old if (reason := incompatibility(old[name], new[name]))} == {}


async def test_every_released_command_flag_route_and_setting_exists():
    for kind, current in (await interfaces()).items():
        for release in RELEASES:
            released = set(surface_of(release)[kind])
            assert len(released) > 20
            assert released - set(current) == set(), f"{kind} of {release}"


@pytest.mark.parametrize(
    ("new", "reason"),
    [
        (lambda a, b=1, *, c=2, **options: None, None),
        (lambda a, **options: None, "b is gone"),
        (lambda a, b=1: None, "options is gone"),
        (lambda a, c=2, b=1, **options: None, "b has moved"),
        (lambda a, *, b=1, **options: None, "b is passed differently"),
        (lambda a, b, **options: None, "b is required"),
        (lambda a, b=1, *, c, **options: None, "c is required"),
        (7, "not callable"),
    ],
)
def test_incompatible_signatures_are_detected(new, reason):
    assert incompatibility(parameters(lambda a, b=1, **options: None), parameters(new)) == reason


def test_normalize_returns_its_released_results():
    assert [normalize(text) for text in (" The  Caf\u00e9, a bar!", "-1.5", "A")] == ["cafe\u0301 bar", "15", ""]


def test_mesh_slots_sets_the_thread_count_of_an_evaluation():
    threads = 20  # 16 slots and a quarter more; DSPy's default is 8
    all_running = threading.Barrier(threads, timeout=60)
    devset = [dspy.Example(number=number).with_inputs("number") for number in range(threads)]
    evaluate = MeshEvaluate(mesh_slots=lambda: 16, devset=devset, metric=lambda *_: True)
    assert evaluate(lambda number: dspy.Prediction(answer=all_running.wait())).score == 100


def test_run_in_place_keeps_its_released_arguments():
    """The recorded surfaces lack this method, because the API reference does not list it."""
    required = [name for name, _, is_optional in parameters(Jobs.run_in_place) if not is_optional]
    assert required == ["self", "command", "options", "notify"]
