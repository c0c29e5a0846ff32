"""Random users and random faults on real nodes, judged by the checker: `python -m tests.acceptance.runs.chaos SEED…`.

A seed fixes the plan, but not the timing. So a failing seed leaves its history, bill and logs in build/chaos/SEED.
Each seed uses only some kinds of operations and faults, so that their pairs meet often. As root, each also cuts links.
"""

import argparse
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, redirect_stdout, suppress
from pathlib import Path

import psutil

from tests.acceptance.runs import checker
from tests.acceptance.runs.network import CLIENT, DIRECTIONS, private_hosts
from tests.acceptance.runs.world import AMPLE_CENTS, EVALUATION, PLAIN_JOB, running_world
from tests.netns.conftest import NoNamespaces
from tests.support.internals import process_id

STORM_S = 25.0
LATENCY_S = 0.7
OPERATIONS = ("submit", "reuse", "cancel", "pause", "delete", "push", "write", "retry")
FAULTS = ("kill", "kill all", "stop", "kill workers", "freeze", "vendor error")
CUTS_S = (1, 4, 12, 20, 30, 45)
RETURN_S = 5.0  # how long before a cut ends the other nodes get a job
RETRY_AFTER_S = 20  # how long a user waits for a run to finish, in order to retry it
STOPPED = ("paused", "failed")


class Storm:
    """Carries out the steps of one seed. Users act concurrently; faults take turns, and each heals itself."""

    def __init__(self, world):
        self.world, self.cluster = world, world.cluster
        self._one_fault, self._one_push = threading.Lock(), threading.Lock()

    def step(self, at_s, kind, rng):
        time.sleep(at_s)
        node = rng.choice(self.cluster.names)
        if kind == "cut":
            with self._one_fault:
                self._cut(rng.choice([node, node, CLIENT]), rng)
        elif kind in FAULTS:
            with self._one_fault:
                self._inject(kind, node, rng)
        else:
            self._operate(kind, node, rng)

    def _operate(self, kind, node, rng):
        world, runs = self.world, [run for run in self.world.runs if run.id and "delete" not in run.tried]
        if kind == "submit":
            world.submit(node, rng.choice(world.workloads), rng.choice([None, AMPLE_CENTS, rng.randint(5, 40)]))
        elif kind == "write":
            world.write(node, rng.randrange(1 << 30))
        elif kind == "push":
            with self._one_push:
                world.push(node)
        elif kind == "retry":
            self._retry(node, rng)
        elif kind == "reuse":
            statuses = world.statuses(node) or {}
            done = [
                run
                for run in runs
                if run.workload.is_script and {one["status"] for one in statuses.get(run, [])} == {"done"}
            ]
            if done:
                world.submit(node, (earlier := rng.choice(done)).workload, AMPLE_CENTS, reuses=earlier)
        elif runs and world.control(node, run := rng.choice(runs), kind) and kind == "pause":
            time.sleep(rng.choice([0, 2, 8]))
            world.control(node, run, "resume")

    def _retry(self, node, rng):
        run = self.world.submit(node, EVALUATION, is_flagged=True)
        for _ in range(RETRY_AFTER_S if run.id else 0):
            time.sleep(1)
            if self.world.retry(node, run):
                time.sleep(rng.uniform(0, 2 * LATENCY_S))
                if action := rng.choice([None, "cancel", "pause"]):
                    self.world.control(node, run, action)
                return

    def _cut(self, member, rng):
        world, seconds, direction = self.world, rng.choice(CUTS_S), rng.choice(DIRECTIONS)
        others = [one for one in self.cluster.names if one != member]
        with (
            world.fault("cut", member, direction, f"for {seconds} s") as fault,
            world.network.cut_off(member, direction),
        ):
            time.sleep(max(1, seconds - RETURN_S))
            if seconds > 2 * RETURN_S:  # so that requests are in flight when the member returns
                fault.bystanders |= {world.submit(node, PLAIN_JOB, AMPLE_CENTS) for node in others}
            time.sleep(min(seconds - 1, RETURN_S))

    def _inject(self, kind, node, rng):
        world, seconds = self.world, rng.choice([1, 4, 12])
        if kind == "kill all":
            world.restart_all()
            return
        process = psutil.Process(process_id(self.cluster, node))
        with world.fault(kind, None if kind == "vendor error" else node, f"for {seconds} s"):
            if kind == "vendor error":
                world.vendor.error = rng.choice([429, 500])
                time.sleep(seconds)
                world.vendor.error = None
            elif kind == "freeze":
                _each(frozen := [process, *process.children(recursive=True)], psutil.Process.suspend)
                time.sleep(seconds)
                _each(frozen, psutil.Process.resume)
            elif kind == "kill workers":
                _each(process.children(), lambda one: "meshnode.workers.process" in one.cmdline() and one.kill())
            else:
                if kind == "stop":
                    process.terminate()
                    process.wait(checker.STUCK_S)
                self.cluster.kill(node)
                time.sleep(seconds)
                self.cluster.restart(node)


def _each(processes, act):
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            act(process)


def plan(seed, can_cut):
    """Return the steps as (time, kind, the step's own random generator)."""
    rng = random.Random(seed)
    operations, faults = ["submit", *rng.sample(OPERATIONS, 4)], rng.sample(FAULTS, rng.randint(1, 3))
    steps = [(rng.uniform(0, 3), "submit") for _ in range(4)]
    steps += [(rng.uniform(3, STORM_S), rng.choice(operations)) for _ in range(12)]
    steps += [(rng.uniform(4, STORM_S - 5), rng.choice(faults)) for _ in range(rng.randint(2, 3))]
    steps += [(rng.uniform(4, STORM_S - 5), "cut")] * can_cut
    return [(at_s, kind, random.Random(f"{seed} {number}")) for number, (at_s, kind) in enumerate(sorted(steps))]


def play(world, seed):
    """Run a seed's plan, resume whatever has stopped as its owner would, and return the violations."""
    steps, storm = plan(seed, world.network is not None), Storm(world)
    with ThreadPoolExecutor(len(steps)) as pool:
        list(pool.map(lambda step: storm.step(*step), steps))
    statuses = checker.settle(world)
    found = [one for run, members in statuses.items() for one in checker.needless_stops(world, run, members)]
    for run, members in statuses.items():
        if any(one["status"] in STOPPED for one in members):
            run.id = members[0]["run"].partition(".")[0]  # its submission may not have been acknowledged
            world.control(world.cluster.names[0], run, "resume", AMPLE_CENTS if run.budgets else None)
    return found + checker.check(world)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seeds", type=int, nargs="+")
    has_failed = False
    for seed in parser.parse_args().seeds:
        (folder := Path("build/chaos", str(seed))).mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack:
            try:
                network = stack.enter_context(private_hosts())
            except NoNamespaces as error:
                network = None
                print(f"seed {seed} cuts no links: {error}")
            stack.enter_context(redirect_stdout(stack.enter_context((folder / "history.txt").open("w"))))
            world = stack.enter_context(running_world(LATENCY_S, network))
            found = play(world, seed)
            (folder / "nodes.log").write_text(world.cluster.logs())
            (folder / "bill.txt").write_text("".join(f"{one}\n" for one in world.vendor.bill))
        faults = ", ".join(one.kind for one in world.faults if one.run is None)
        print(
            f"seed {seed}: {len(world.runs)} runs; {faults}: {f'see {folder}' if found else 'no violation'}", flush=True
        )
        for rule, evidence in found:
            print(f"  {rule}: {evidence}", flush=True)
        has_failed |= bool(found)
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
