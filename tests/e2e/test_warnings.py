"""The command line prints what the workers warn about once, wherever the run is coordinated."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.conftest import Cluster

APP = "tests.meshnode.workers.plain_python:app"
VARIABLE, GENERATOR, BUDGET = (
    "module-level variable `bookings`",
    "random generator",
    "error: a budget applies, but cannot cover",
)


@pytest.mark.slow
def test_commands_print_each_warning_once(cluster: Cluster, tmp_path: Path) -> None:
    # The check only reads the program's code. Should a row run, its request stays on this machine.
    cluster.environment |= {"OPENAI_API_KEY": "", "OPENAI_BASE_URL": "invalid:"}
    cluster.start("a", app=APP, arguments=("--workers", "1", "--data-dir", str(tmp_path / "data")))
    data = tmp_path / "dev.jsonl"
    data.write_text('{"question": "a", "answer": "b"}\n' * 3)

    def evaluate(program: str, *flags: str) -> tuple[str, str]:
        done = cluster.meshnode("eval", program, str(data), "--metric", "exact", *flags, check=False)
        return done.stdout, done.stderr

    assert evaluate("agent")[1].count(VARIABLE) == 1
    assert evaluate("agent", "--repeat", "2")[1].count(VARIABLE) == 1, "the node has already logged it"
    assert evaluate("agent", "--app", APP)[1].count(VARIABLE) == 1
    assert evaluate("seeded")[1].count(GENERATOR) == 1
    assert GENERATOR not in evaluate("unseeded")[1]
    evaluate("seeded", "--detach", "--name", "draws")
    assert cluster.meshnode("runs", "wait", "draws", check=False).stderr.count(GENERATOR) == 1

    assert cluster.meshnode("run", "agent", "--input", "{}").stderr.count(VARIABLE) == 1
    search = ("optimize", "stateful", str(data), "--metric", "exact", "--max-trials", "2")
    cluster.meshnode(*search, "--detach", "--name", "search")
    assert cluster.meshnode("runs", "wait", "search").stderr.count(VARIABLE) == 1
    assert cluster.meshnode(*search).stderr.count(VARIABLE) == 1

    for flags in ((), ("--detach",), ("--app", APP)):
        assert evaluate("sdk", "--budget", "1", *flags)[1].count(BUDGET) == 1, flags
    assert BUDGET not in evaluate("reader", "--budget", "1")[1]
