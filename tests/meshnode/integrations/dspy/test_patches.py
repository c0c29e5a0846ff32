"""Without any entry of the table of patches, a budget or guard refuses, and any other feature reports it."""

import asyncio
import contextlib
import re
import shutil
import sys
import tomllib
import uuid
from pathlib import Path
from types import ModuleType

import dspy
import pytest
from dspy.utils import DummyLM

import meshnode
from meshnode.core.run_warnings import RunWarnings
from meshnode.dspy import GEPA, Optimize
from meshnode.errors import Missing
from meshnode.integrations import dspy_provider
from meshnode.integrations.dspy import cache, callback_events, internals, optimizers
from meshnode.integrations.dspy.proxied import Proxying
from meshnode.integrations.dspy.worker import ServedProgram
from meshnode.integrations.dspy_patches import hooks, table, upstream
from meshnode.models.gateway_address import KEY_VARIABLE
from meshnode.models.limits.run_budget import commit_budget
from meshnode.models.request_types import Origin
from tests.e2e.conftest import ROOT, Cluster
from tests.meshnode.integrations.dspy.conftest import exact, examples
from tests.meshnode.integrations.dspy.direct_requests import ordinary
from tests.support.internals import node_behind, run_on
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore::DeprecationWarning")]

LACKS = f"DSPy {dspy.__version__} lacks; install"
# `tests/meshnode/jobs/replay/test_dspy_patches.py` removes the entries of jobs.
FEATURES = [one for name, one in vars(table).items() if isinstance(one, table.Feature) and not name.startswith("JOB_")]
REFUSING = (table.METERING, table.FILE_GUARD, table.DOWNLOAD_GUARD)


def each_entry(*features):
    entries = [(one, hook) for one in features for hook in one.hooks if hook.is_optional or hook.is_needed()]
    return pytest.mark.parametrize(("feature", "hook"), entries, ids=[hook.target for _, hook in entries])


@pytest.fixture
def remove(monkeypatch):
    """Delete a hook's name, as if this process had started without it."""

    def delete(hook):
        owner, name = hook._replace(in_closure="").locate()
        if type in getattr(owner, "__mro__", ()):  # a metaclass would inherit the method, so remove the whole class
            name = owner.__name__
            owner = sys.modules[hook.module]
        for one in getattr(owner, "__mro__", [owner]):
            if name in vars(one):
                monkeypatch.delattr(one, name)
        monkeypatch.setattr(hooks, "_problems", {})

    call_a_model()  # DSPy imports its modules lazily
    return delete


@pytest.fixture(scope="module")
def client():
    with meshnode.BlockingMesh(meshnode.Config(port=0, http=False, gossip_profile="local")) as mesh:
        yield mesh


@pytest.fixture
def budgeted(client, monkeypatch):
    """Pay from an account of which only the node knows."""
    run = uuid.uuid4().hex
    run_on(client, commit_budget(node_behind(client).mesh, run, 1, 0))
    monkeypatch.setattr(dspy_provider, "current_origin", lambda: Origin(run=run))
    with dspy_provider.charging_to(run):
        yield


def call_a_model():
    lm = DummyLM([{"answer": "a"}])
    return lm("Why?") if callable(lm) else asyncio.run(lm.acall("Why?"))


def assert_refused(lm, error):
    with pytest.raises(error, match=LACKS):
        lm("Why?")
    with pytest.raises(error, match=LACKS):
        asyncio.run(lm.acall("Why?"))


def test_this_dspy_has_every_hook():
    assert {one.find_problem() for one in FEATURES if one is not table.DOWNLOAD_GUARD} == {""}


def test_the_supported_versions_are_those_that_are_required():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    required = {re.sub(r"\[.*]", "", one) for extra in extras.values() for one in extra if one.startswith("dspy")}
    assert required == {table.SUPPORTED}
    assert table.SUPPORTED in (ROOT / "docs/architecture.md").read_text()


@each_entry(table.METERING)
def test_a_budget_refuses_before_anything_is_paid(feature, hook, remove, client, budgeted, vendor):
    lm = ordinary(vendor, cache=False)
    remove(hook)
    assert_refused(lm, dspy.LMBillingError)
    with pytest.raises(Missing, match=LACKS), client.session(run="refused", runs=":memory:", budget_usd=1):
        pass
    with pytest.raises(Missing, match=LACKS), dspy.context(lm=lm):
        Optimize(exact, budget_usd=1).compile(dspy.Predict("question -> answer"), trainset=examples("train"))
    assert not vendor.take()


@each_entry(table.MESH_MODELS)
def test_a_budget_refuses_a_call_that_would_lose_its_payer(feature, hook, remove, budgeted, vendor, monkeypatch):
    lm = ordinary(vendor, cache=False)
    monkeypatch.setenv(KEY_VARIABLE, lm.kwargs["api_key"])
    monkeypatch.setattr(upstream, "is_worker_process", lambda: True)
    remove(hook)
    assert_refused(lm, dspy.LMBillingError)
    assert not vendor.take()


def test_calls_without_a_budget_continue_with_one_warning(remove, client, vendor):
    lm = ordinary(vendor, cache=False)
    remove(table.Hook("dspy.clients.execution:_aattempt"))
    shown = []
    with RunWarnings(shown.append).as_current(), client.session(run="free", runs=":memory:"):
        lm("Why?")
        lm("Why?")
    assert len(vendor.take()) == 2
    assert [LACKS in one for one in shown] == [True]


@each_entry(table.FILE_GUARD)
def test_the_file_guard_refuses(feature, hook, remove, vendor, monkeypatch):
    monkeypatch.setattr(hooks, "installed", [feature])
    remove(hook)
    assert_refused(ordinary(vendor), Missing)
    assert not vendor.take()


@each_entry(table.DOWNLOAD_GUARD)
def test_the_download_guard_refuses(feature, hook, remove, monkeypatch):
    litellm = ModuleType("litellm")  # the real one takes seconds to import
    vars(litellm).update({one.target.partition(":")[2]: lambda: None for one in feature.hooks})
    setattr(litellm, table.DOWNLOAD_LIMIT, 50)
    for one in feature.hooks:
        monkeypatch.setitem(sys.modules, one.module, litellm)
    monkeypatch.setattr(hooks, "installed", [])
    remove(hook)
    hooks.install(feature)
    for send in filter(None, map(vars(litellm).get, ("completion", "acompletion"))):
        with pytest.raises(Missing, match=f"the litellm installed with {LACKS}"):
            send()


def import_internals():
    exec(Path(internals.__file__).read_text(), {})


def optimize_with_gepa():
    gepa = GEPA(metric=lambda *_: 1.0, max_metric_calls=1, reflection_lm=DummyLM([]))
    gepa.compile(dspy.Predict("question -> answer"), trainset=examples("train"))


#: Uses of the features that are checked as they start. Any model call checks the others.
USES = {
    table.SHARED_CACHE: lambda: cache.share(None),
    table.PLUGIN_PROGRAMS: Proxying,
    table.USAGE: import_internals,
    table.BOOTSTRAP: lambda: optimizers.MeshBootstrapFewShot(mesh_slots=lambda: 1),
    table.CALLBACKS: lambda: callback_events.EventRecorder(dspy.Predict("a -> b"), {}),
    table.REGISTERED_CALLBACKS: callback_events.global_callbacks,
    table.GEPA_PROPOSER: ServedProgram.find_reflection_prompt,
    table.GEPA_PROMPT: ServedProgram.find_reflection_prompt,
    table.GEPA_ADAPTER: optimize_with_gepa,
}


@each_entry(*(one for one in FEATURES if one not in REFUSING))
def test_any_other_feature_is_reported_once(feature, hook, remove, monkeypatch):
    monkeypatch.setattr(hooks, "installed", [] if feature in USES else [feature])
    remove(hook)
    shown = []
    with RunWarnings(shown.append).as_current() as warnings:
        for _ in range(2):
            try:
                USES.get(feature, call_a_model)()
            except Missing as error:
                warnings.add(str(error))
            except ImportError, NameError:  # unlike after a rename, DSPy itself still uses the name
                pass
    assert [LACKS in one for one in shown if one.startswith(feature.name)] == [True]


APP = """
import os, dspy, meshnode
app = meshnode.App()

def lm():
    return dspy.LM("openai/gpt-4o", api_base=os.environ["LM_BASE"], api_key="made-up", cache=False, max_tokens=16)

app.lm(lm)
app.program("module")(lambda: dspy.Predict("question -> answer"))
app.program("function")(lambda: lambda inputs: {"answer": lm()("Why?")[0]})
app.program("free")(lambda: lambda inputs: {"answer": "yes"})
app.metric("judge")(lambda example, prediction: bool(lm()("Right?")))
"""


@pytest.mark.slow
@pytest.mark.real_workers
def test_workers_refuse_a_budget_after_a_module_is_renamed(vendor, tmp_path):
    copy = shutil.copytree(Path(dspy.__file__).parent, tmp_path / "dspy")
    (copy / "clients/execution.py").rename(copy / "clients/running.py")
    for path in copy.rglob("*.py"):
        if "clients.execution" in (text := path.read_text()):
            path.write_text(text.replace("clients.execution", "clients.running"))
    (tmp_path / "renamed_app.py").write_text(APP)
    rows = [{"question": "Why?", "answer": "yes"}]
    with contextlib.closing(Cluster(tmp_path)) as cluster:
        cluster.environment |= {"LM_BASE": vendor.base, "PYTHONPATH": str(tmp_path)}
        cluster.launch("node", app=f"{tmp_path}/renamed_app.py:app", arguments=("--workers", "1"))
        cluster.collect()
        with meshnode.connect(cluster.nodes[0].seed) as mesh:
            wait_until(lambda: any(one.slots for one in mesh.members()), "a worker")
            for program in ("module", "function", "free"):
                vendor.take()
                with pytest.raises(meshnode.BudgetUsedUp, match=re.escape(LACKS)):
                    mesh.evaluate(program, rows, metric="judge", budget_usd=1)
                assert not vendor.take()
                result = mesh.evaluate(program, rows, metric="judge")
                assert result.score == 100
                assert any(LACKS in one for one in result.warnings)
