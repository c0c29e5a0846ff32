"""The `optimize`, `runs` and `tools` commands, including their errors and exit codes."""

from __future__ import annotations

import asyncio
import json
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from meshnode.optimization.history import load_trials
from meshnode.storage import open_runs
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.server.standin import StandIn

APP = """
import asyncio
import meshnode

app = meshnode.App()
warmth = app.variable("warmth", int, 0, ge=0, le=3)


@app.program("nearest")
def nearest():
    async def run(inputs, session=None, state=None):
        await asyncio.sleep(inputs.get("seconds", 0))
        demos = (state or {}).get("demos", [])
        near = min(demos, key=lambda demo: abs(demo["n"] - inputs["n"]), default={"answer": "?"})
        return {"answer": near["answer"] if warmth.get() < 2 else "too warm"}

    return run
"""


@pytest.fixture
def data(tmp_path: Path) -> Path:
    (tmp_path / "own.py").write_text(APP)
    return write(tmp_path / "data.jsonl")


def write(path: Path, **more: Any) -> Path:
    rows = [{"n": n * 7 % 40, "answer": f"tens {n * 7 % 40 // 10}", **more} for n in range(40)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


async def test_it_chooses_the_number_of_demos_and_shows_each_size(meshnode: CommandLine, data: Path) -> None:
    store = f"file://{meshnode.directory}/runs"
    command = ("optimize", "nearest", str(data), "--metric", "exact", "--app", "own:app", "--runs", store)
    outcome = await meshnode.run(*command, "--demos", "auto", "--test-share", "0")
    assert outcome.code == 0, outcome.err
    kinds = outcome.out.partition("each kind of demos")[2]
    assert re.findall(r"(\w+) demos +\d", kinds) == ["no", "4", "20"]
    assert "give an integer from 0, or 'auto'" in (await meshnode.run(*command, "--demos", "many")).err


async def test_it_optimizes_in_this_process_and_the_run_can_be_shown(meshnode: CommandLine, data: Path) -> None:
    store = f"file://{meshnode.directory}/runs"
    options = ("--metric", "exact", "--strategy", "beam", "--option", "width=2", "--option", "branches=3")
    outcome = await meshnode.run(
        "optimize", "nearest", str(data), *options, "--max-trials", "10", "--demos", "6", "--vary", "warmth",
        "--app", "own:app", "--runs", store, "--out", "best.json", "--random-seed", "1",
    )  # fmt: skip
    assert outcome.code == 0, outcome.err
    assert "base 0.00" in outcome.out
    state = json.loads((meshnode.directory / "best.json").read_text())
    assert len(state["demos"]) > 1
    assert state.get("variables", {"warmth": 0})["warmth"] < 2, "the first demos may win with the initial value"

    [run] = (await meshnode.run("runs", "list", "--runs", store, "--json")).json
    assert (run["program"], run["state"], run["settings"]["options"]) == (
        "nearest",
        "done",
        {"width": 2, "branches": 3},
    )
    assert run["settings"]["variables"] == {"warmth": {"low": 0, "high": 3}}
    assert run["summary"]["score"] > 50.0
    assert run["run_id"] in (await meshnode.run("runs", "list", "--runs", store)).out
    details = (await meshnode.run("runs", "show", run["run_id"], "--runs", store, "--json")).json
    assert [trial["number"] for trial in details["trials"]] == list(range(10))
    assert max(trial["score"] for trial in details["trials"]) == run["summary"]["score"]
    shown = (await meshnode.run("runs", "show", run["run_id"], "--runs", store)).out
    assert "score of each trial, and the best so far" in shown

    arguments = ("--metric", "exact", "--app", "own:app", "--state", "best.json", "--json")
    scored = (await meshnode.run("eval", "nearest", str(data), *arguments)).json
    assert scored["score"] > 50.0


async def test_budget_is_refused_with_both_of_its_meanings(meshnode: CommandLine) -> None:
    outcome = await meshnode.run("optimize", "qa", "data.csv", "--metric", "exact", "--budget", "0.5")
    assert outcome.code == 2
    assert "give --max-trials for trials, or --budget-usd for dollars" in outcome.error


async def test_ctrl_c_saves_progress_and_prints_the_resume_command(meshnode: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(APP)
    data = write(tmp_path / "slow.jsonl", seconds=0.05)
    store = f"sqlite:///{tmp_path}/runs.db"
    options = ("--metric", "exact", "--max-trials", "100", "--app", "own:app", "--runs", store)
    process = await meshnode.start("optimize", "nearest", str(data), *options)
    async with asyncio.timeout(150):
        while not (await meshnode.run("runs", "list", "--runs", store, "--json")).json:  # noqa: ASYNC110 - elsewhere
            await asyncio.sleep(0.2)  # poll slowly to leave CPU for the process
    runs = open_runs(store)
    [run] = runs.list_runs()
    async with asyncio.timeout(150):
        while not runs.load_history(run.run_id):  # noqa: ASYNC110 - waits for another process
            await asyncio.sleep(0.02)
    process.send_signal(signal.SIGINT)
    _, stderr = await process.communicate()
    assert process.returncode == 130
    assert "resume with: meshnode optimize nearest" in stderr.decode()
    assert f"--resume {run.run_id}" in stderr.decode()
    run = runs.load_run(run.run_id)
    assert run.state == "stopped"
    assert run.summary is not None
    assert run.summary["trials"] == len(load_trials(runs, run.run_id)) > 0
    runs.close()


@pytest.mark.parametrize(
    ("arguments", "code", "said"),
    [
        (("--strategy", "best"), 1, "there is no strategy 'best'; available: beam, bootstrap, genetic, gepa, random"),
        (("--vary", "cold"), 1, "there is no variable 'cold'; available: warmth"),
        (("--option", "width"), 2, "'width' is not K=V"),
        (("--base", "none.json"), 2, "none.json: No such file"),
    ],
)
async def test_invalid_options_are_rejected_in_one_line(
    meshnode: CommandLine, data: Path, arguments: tuple[str, ...], code: int, said: str
) -> None:
    common = ("--metric", "exact", "--app", "own:app", "--runs", f"sqlite:///{meshnode.directory}/runs.db")
    outcome = await meshnode.run("optimize", "nearest", str(data), *common, *arguments)
    assert (outcome.code, outcome.out) == (code, "")
    assert said in outcome.err.splitlines()[-1]


async def test_without_a_node_it_says_what_to_do(meshnode: CommandLine, data: Path) -> None:
    outcome = await meshnode.run("optimize", "nearest", str(data), "--metric", "exact")
    assert outcome.code == 1
    assert outcome.error.endswith("or optimize in this process with --app MODULE:ATTR")


async def test_an_empty_run_store_is_reported(meshnode: CommandLine) -> None:
    store = f"sqlite:///{meshnode.directory}/runs.db"
    outcome = await meshnode.run("runs", "list", "--runs", store)
    assert (outcome.code, outcome.out) == (0, "")
    assert "no runs are stored in sqlite:///" in outcome.err
    assert (await meshnode.run("runs", "list", "--runs", store, "--json")).json == []
    assert (
        await meshnode.run("runs", "show", "x", "--runs", store)
    ).error == "there is no run 'x'; recent runs: none yet"
    assert (await meshnode.run("runs", "list", "--runs", "mysql://x/y")).code == 2


async def test_tools_are_listed_with_their_arguments(meshnode: CommandLine, node: StandIn) -> None:
    assert (await meshnode.run("tools", "--json")).json == node.tools()
    outcome = await meshnode.run("tools")
    assert "lookup" in outcome.out
    assert "word: string" in outcome.out
    assert "Synonyms of a word." in outcome.out


async def test_a_search_without_a_success_keeps_the_former_file(meshnode: CommandLine, data: Path) -> None:
    write(data, seconds="not a number")
    (out := meshnode.directory / "best.json").write_text("{}")
    options = ("--metric", "exact", "--max-trials", "3", "--app", "own:app", "--out", "best.json")
    outcome = await meshnode.run("optimize", "nearest", str(data), *options)
    assert (outcome.code, out.read_text()) == (1, "{}")
    assert "no example succeeded" in outcome.err
    assert "best.json" not in outcome.out + outcome.err
    assert [one["state"] for one in json.loads((await meshnode.run("runs", "list", "--json")).out)] == ["failed"]
