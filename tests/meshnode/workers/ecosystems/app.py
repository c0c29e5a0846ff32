"""Test ecosystems whose outputs show what each role did."""

from __future__ import annotations

import asyncio
import os
import time

import meshnode

app = meshnode.App()


async def answer(inputs, session):
    roles = session.roles
    cached = await roles.cache(question=inputs["question"])
    if cached:
        return {**cached, "cached": True, "coordinator": os.getpid()}
    processed = await roles.processor(question=inputs["question"], seconds=inputs.get("seconds", 0.0))
    checked = await roles.validator(**processed)
    await roles.cache(question=inputs["question"], **checked)
    return {**checked, "cached": False, "coordinator": os.getpid(), "skipped": sorted(roles.skipped)}


def process(inputs, session=None):
    if inputs["question"] == "die":
        os._exit(9)
    if inputs["question"] == "raise":
        raise ValueError("no such question")
    time.sleep(inputs["seconds"])
    return {"answer": inputs["question"].upper(), "pid": os.getpid()}


async def check(inputs):
    await asyncio.sleep(0)
    return {"answer": inputs["answer"], "pid": inputs["pid"]}


@app.program("memory", keeps="worker")
def memory():
    entries = {}

    def run(inputs):
        if "answer" in inputs:
            entries[inputs["question"]] = inputs["answer"]
        return {"answer": entries[inputs["question"]]} if inputs["question"] in entries else {}

    return run


def watch(seen):
    if path := os.environ.get("WATCHED"):
        with open(path, "a") as file:
            file.write(f"{seen['ecosystem']} {seen['inputs']['question']} {len(seen['roles'])} {seen['error']}\n")
    return {}


app.add(
    meshnode.ecosystem(
        "inference",
        coordinator=answer,
        validator=check,
        processor=process,
        cache=meshnode.role("memory", by="question"),
        monitor=watch,
        restarts=50,
    )
)
