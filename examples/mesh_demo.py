"""Mesh demo: a variable survives the killed leader, the nodes agree on demos, and each channel shows its traffic."""

from __future__ import annotations

import asyncio
import time

import meshnode
from examples import docstrings
from examples.processes import Failed
from examples.report import Report
from meshnode.optimization.demos import RoundProgress
from meshnode.testing import Cluster

PROGRAM = "module_of"
MODULES = 4


async def run(cluster: Cluster, laptop: meshnode.Node, report: Report) -> None:
    """Run the steps. Raises Failed."""
    await _share_a_variable(cluster, laptop, report)
    await _select_demos(laptop, report)
    report.channels([cluster.get(name, "/status")["channels"] for name in cluster.names])


async def _share_a_variable(cluster: Cluster, laptop: meshnode.Node, report: Report) -> None:
    await laptop.variables.register("temperature", float, 0.7)
    await laptop.variables.set("temperature", 0.2)
    leader = await asyncio.to_thread(cluster.leader)
    cluster.kill(leader)
    began = time.monotonic()
    report.leader_killed(leader, 0.2)
    successor = await asyncio.to_thread(cluster.leader)
    value = await laptop.variables.get("temperature", consistency="linearizable")
    report.leader_replaced(successor, time.monotonic() - began, value)
    await laptop.variables.set("temperature", 0.0)
    await asyncio.to_thread(cluster.restart, leader)
    caught_up = cluster.get(leader, "/variables/temperature?consistency=linearizable")["value"]
    report.caught_up(leader, caught_up)
    if (value, caught_up) != (0.2, 0.0):
        raise Failed("the variable lost a write")


async def _select_demos(laptop: meshnode.Node, report: Report) -> None:
    train, dev = docstrings.load()
    modules = sorted({example["answer"] for example in train})[:MODULES]
    train = [example for example in train if example["answer"] in modules][:100]
    unsubscribe = laptop.mesh.subscribe(RoundProgress, report.round_phases())
    chosen = await laptop.demos.select(PROGRAM, train, k="auto")
    unsubscribe()
    if chosen.proof is None:
        raise Failed(f"the nodes did not agree on demos: {chosen.reason}")
    report.selected(chosen.demos, len(train), len(chosen.proof.certificate.signatures), len(chosen.proof.validators))
    dev = [example for example in dev if example["answer"] in modules]
    result = await laptop.evaluate(PROGRAM, dev, metric="exact", state={"demos": chosen.demos})
    report.selection_score(result, MODULES)
