"""Budgets from a state format without run accounts hold while the previous release leads and today's code coordinates.

That release keeps such a format while it lists a client of a release without run accounts, even a dead one. Its own
nodes then open and remove the accounts. Today's nodes do not, so they must have the format raised first.
"""

import json
import os
import shutil
import sys
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

import meshnode
from consensus.machines.formats import RUN_ACCOUNTS
from meshnode.cluster.security.keyfile import KeyFile, make_key, save_keys
from meshnode.errors import BudgetUsedUp, InvalidInput
from tests.acceptance.runs.vendor import Vendor
from tests.compatibility.mixed_mesh import Mesh
from tests.compatibility.paused_store import APP, REQUESTS, SCRIPT, examples
from tests.compatibility.releases import PREVIOUS
from tests.e2e.conftest import get
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TIMEOUT_S = 120
#: The previous release's command line, whose node announces the last format without run accounts.
OLDER_MEMBER = f"""
import runpy, types
from meshnode.node.core import listeners
listeners.formats = types.SimpleNamespace(NEWEST={RUN_ACCOUNTS - 1})
runpy.run_module("meshnode", run_name="__main__")
"""
#: A job that ends while its child continues. Its argument is the folder of the release's code.
PARENT = """
import sys
sys.path.insert(0, sys.argv[1])
import meshnode
with meshnode.connect() as mesh:
    mesh.jobs.submit(["script.py", "child", "0"], name="child")
"""
#: The budgets of the evaluations, in dollars. At first, the vendor rejects every third row of the last two.
EVALUATIONS = {"paused": 0.05, "ended": 0.1, "retried": 0.1}


@dataclass
class Site:
    """A leader of the previous release, and the only host that accepts code, which coordinates all runs."""

    mesh: Mesh
    vendor: Vendor
    leader: dict
    host: dict
    earlier_charges: int  # the length of the vendor's bill when the nodes started

    def format(self):
        return get(self.leader["http"], "/status")["format"]

    def limited_accounts(self):
        return get(self.leader["http"], "/models/limits")["limits"]

    def cents(self, payer):
        return sum(charge.cents for charge in self.vendor.bill if charge.payer == payer)

    def add_older_member(self, *options):
        options += ("--name", "older", "--port", "0", "--mesh-key", "mesh.key")
        with (self.mesh.folder / "older.log").open("ab") as log:
            command = ["-c", OLDER_MEMBER, "start", "--seed", self.leader["gossip"], *options]
            process = self.mesh.run(PREVIOUS, *command, stdout=log, stderr=log)
        self.mesh.processes["older"] = process
        wait_until(lambda: "older" in [one["name"] for one in get(self.leader["http"], "/members")], "it to join")
        return process

    def add_dead_older_client(self):
        self.add_older_member("--role", "client").kill()

    def connect(self):
        """Return a client with today's code."""
        return meshnode.connect(self.host["gossip"], key_file=self.mesh.folder / "mesh.key", gossip_profile="local")


@contextmanager
def running_site(folder, vendor, host_code, *host_options):
    (folder / "models.toml").write_text(f'[models.gpt]\nbase = "{vendor.url}"\nprice_input = 0\nprice_output = 5000\n')
    with closing(Mesh(folder)) as mesh:
        # Jobs take the interpreter on the path, and would install another one's missing packages.
        mesh.variables["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        options = ("--mesh-key", "mesh.key", "--workers", "0")
        leader = mesh.start(PREVIOUS, "leader", options=options)
        options += ("--accept-apps", "apps", "--models", "models.toml", "--workers", "1", *host_options)
        host = mesh.start(host_code, "host", leader["gossip"], options=options)
        yield Site(mesh, vendor, leader, host, len(vendor.bill))
        status = get(leader["http"], "/status")
        assert status["voters"] == [status["leader"]] == [leader["node_id"]]
        mesh.stop("host")
        mesh.stop("leader")


def write_project(folder):
    folder.mkdir()
    for name, source in {"app.py": APP, "script.py": SCRIPT, "parent.py": PARENT}.items():
        (folder / name).write_text(source)
    for name in EVALUATIONS:
        (folder / f"{name}.jsonl").write_text("\n".join(map(json.dumps, examples(name, REQUESTS))))


@pytest.fixture(scope="module")
def vendor():
    with Vendor() as vendor:
        yield vendor


@pytest.fixture(scope="module")
def stored(tmp_path_factory, vendor):
    """The folder of a stopped mesh of the previous release, with budgeted runs in a format without run accounts."""
    folder = tmp_path_factory.mktemp("stored")
    save_keys(folder / "mesh.key", KeyFile((make_key(),)))
    write_project(folder / "project")
    with running_site(folder, vendor, PREVIOUS) as site:

        def command(line):
            assert site.mesh.run(PREVIOUS, "-m", "meshnode", *line.split(), cwd=folder / "project").wait(TIMEOUT_S) == 0

        def wait_for(expected):
            def statuses():
                return {one["name"]: one["status"] for one in get(site.host["http"], "/detached-runs")}

            wait_until(lambda: expected.items() <= statuses().items(), f"the statuses {expected}")

        site.add_dead_older_client()
        vendor.flagged = {"ended", "retried"}
        for name, budget_usd in EVALUATIONS.items():
            options = f"--seed {site.host['gossip']} --mesh-key ../mesh.key --name {name} --budget-usd {budget_usd}"
            command(f"eval qa {name}.jsonl --metric exact --app app:app --detach {options}")
        command("submit --node host --name sweep --budget-usd 0.05 --each first=0 script.py sweep {first}")
        vendor.hold_after["child"] = 0  # if it used up the budget first, its parent would pause instead of ending
        command(f"submit --node host --name parent --budget-usd 0.05 parent.py {site.mesh.code[PREVIOUS]}")
        wait_for(dict.fromkeys(["ended", "retried", "parent"], "done"))
        vendor.hold_after.clear()
        wait_for(dict.fromkeys(["paused", "sweep", "child"], "paused"))
        wait_until(lambda: len(site.limited_accounts()) == 3, "the accounts of the ended evaluations to be removed")

        vendor.flagged = set()
        command("runs resume retried --retry-failed --node host")
        wait_for({"retried": "paused"})
        assert site.format() < RUN_ACCOUNTS
    return folder


@pytest.fixture
def site(stored, vendor, tmp_path, request):
    """A copy of that mesh, whose host has been upgraded. Its parameter, if any, is further options of the host."""
    bill = list(vendor.bill)
    folder = shutil.copytree(stored, tmp_path / "mesh", ignore=shutil.ignore_patterns("run", "apps", "peers.json"))
    with running_site(folder, vendor, "today", *getattr(request, "param", ())) as site:
        assert site.format() < RUN_ACCOUNTS
        yield site
    vendor.bill[:] = bill


def wait_for_pause(run):
    with suppress(BudgetUsedUp):
        run.wait(TIMEOUT_S)
    assert run.progress().status == "paused"


def assert_finishes(site, payer, run, budgeted=None):
    """Give a run, or the `budgeted` job above it, enough money. It must pay only for what was missing."""
    (budgeted or run).resume(budget_usd=1)
    wait_until(lambda: run.progress().status == "done", "the run to finish")
    prompts = {f"{payer} {number}|" for number in range(REQUESTS)}
    unpaid = prompts - {charge.prompt for charge in site.vendor.bill[: site.earlier_charges]}
    assert sorted(charge.prompt for charge in site.vendor.bill[site.earlier_charges :]) == sorted(unpaid)


@pytest.mark.parametrize(
    ("name", "options", "cents", "has_older_client"),
    [
        ("paused", {}, 5, False),
        ("paused", {"budget_usd": 0.08}, 8, True),
        ("ended", {"retry_failed": True}, 10, False),  # its account was removed
        ("retried", {"budget_usd": 0.11}, 11, False),  # its account lacks what it spent before the retry
    ],
)
def test_an_evaluation_counts_what_it_has_spent(site, name, options, cents, has_older_client):
    assert site.cents(name) >= 5
    if has_older_client:
        site.add_dead_older_client()
    with site.connect() as client:
        run = client.detached.get(name)
        run.resume(**options)
        wait_for_pause(run)
        assert site.cents(name) == cents
        assert run.progress().owner == "host"
        assert_finishes(site, name, run)
        result = run.wait()
    assert (result.examples, result.failed) == (REQUESTS, 0)


def test_a_sweep_counts_what_it_has_spent(site):
    assert site.cents("sweep") == 5
    site.add_dead_older_client()
    with site.connect() as client:
        sweep = client.jobs.get_sweep("sweep")
        sweep.resume(budget_usd=0.08)
        wait_for_pause(sweep)
        assert site.cents("sweep") == 8
        assert_finishes(site, "sweep", sweep)


def test_the_new_budget_of_an_ended_job_applies_to_its_child(site):
    assert site.cents("child") == 5
    site.add_dead_older_client()
    with site.connect() as client:
        parent = client.jobs.get("parent")
        child = client.jobs.get("child")
        parent.resume(budget_usd=0.08)
        wait_until(lambda: site.cents("child") > 5, "the child to resume by itself")
        wait_for_pause(child)
        assert site.cents("child") == 8
        assert_finishes(site, "child", child, budgeted=parent)


def test_a_new_sweep_keeps_its_budget(site):
    site.add_dead_older_client()
    with site.connect() as client:
        folder = site.mesh.folder / "project"
        sweep = client.jobs.sweep(["script.py", "new", "{first}"], each={"first": [0]}, folder=folder, budget_usd=0.05)
        with suppress(BudgetUsedUp):
            sweep.wait(TIMEOUT_S)
        assert site.cents("new") == 5
        assert_finishes(site, "new", sweep)


@pytest.mark.parametrize("site", [("--voter", "never")], indirect=True)  # so that only the previous release can lead
def test_a_budget_is_refused_until_an_older_voter_has_left(site):
    def voters():
        return get(site.leader["http"], "/status")["voters"]

    site.add_older_member("--data-dir", "older", "--workers", "0", "--voter", "always")
    wait_until(lambda: site.leader["node_id"] not in voters(), "the older server to take the vote")
    with site.connect() as client:
        parent = client.jobs.get("parent")
        folder = site.mesh.folder / "project"
        with pytest.raises(InvalidInput, match="upgrade all nodes"):
            parent.resume(budget_usd=0.08)
        with pytest.raises(InvalidInput, match="upgrade all nodes"):
            client.jobs.sweep(["script.py", "new", "{first}"], each={"first": [0]}, folder=folder, budget_usd=0.05)

        assert site.mesh.run(PREVIOUS, "-m", "meshnode", "leave", "--node", "older").wait(TIMEOUT_S) == 0
        wait_until(lambda: voters() == [site.leader["node_id"]], "the older server to return the vote")
        assert (site.cents("child"), site.cents("new")) == (5, 0)
        assert_finishes(site, "child", client.jobs.get("child"), budgeted=parent)
