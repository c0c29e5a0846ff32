"""Finishes a large detached run, and finds the nodes that have a copy of it."""

import os

LARGE = [{"n": 1, "answer": "1", "text": os.urandom(100_000).hex()}]


async def finished(node, examples=LARGE, **options):
    run = await node.detached.evaluate("echo", examples, **options)
    await run.wait()
    return run


def copies(lab, run):
    names = {one.node_id: one.name for node in lab.nodes.running.values() for one in node.members()}
    return sorted(names.get(copy.node, "") for copy in lab.record(run).copies)
