"""Every command and method that reads a data file rejects one that is not UTF-8, unless it is given the encoding."""

import gzip
import json
import re
import subprocess
import sys

import pytest

import meshnode
from tests.e2e.conftest import PATIENCE_S, Cluster
from tests.e2e.japanese_app import app
from tests.support.commands import COMMANDS

REFUSAL = r"line 2: it is not UTF-8 text; .* with --encoding or encoding="
FILES = ("data.csv", "train.csv", "test.csv")


def table(topic):
    return "question,answer\r\n" + "".join(f"{topic}{number} word{number},はい\r\n" for number in range(12))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("encodings"))
    for name in FILES:
        (cluster.folder / name).write_bytes(table(name[:-4]).encode("cp932"))
    try:
        cluster.start("a", app="tests.e2e.japanese_app:app", arguments=("--workers", "1"))
        yield cluster
    finally:
        cluster.close()


def run(cluster, line):
    return COMMANDS.run(*line.split(), env=cluster.environment, cwd=cluster.folder, timeout_s=PATIENCE_S)


@pytest.mark.parametrize(
    "line",
    [
        "eval qa data.csv --metric exact --fail-under 100",
        "eval qa data.csv --metric exact --detach",
        "run qa data.csv --out rows.csv",
        "optimize qa data.csv --metric exact --max-trials 2 --train train.csv --test test.csv",
        "optimize qa data.csv --metric exact --max-trials 2 --train train.csv --test test.csv --detach",
        "demos select qa data.csv -k 1 --train train.csv --test test.csv",
    ],
)
def test_commands(cluster, line):
    refused = run(cluster, line)
    assert refused.returncode != 0
    assert re.fullmatch(rf"error: \w+\.csv, {REFUSAL}\n", refused.stderr)
    done = run(cluster, f"{line} --encoding cp932")
    assert done.returncode == 0, done.stderr


def test_an_unknown_encoding_is_an_error(cluster):
    refused = run(cluster, "eval qa data.csv --metric exact --encoding japanese")
    assert refused.returncode != 0
    assert re.fullmatch(r"error: there is no text encoding 'japanese'; give .*\n", refused.stderr)


def test_compressed_standard_input(cluster):
    command = [sys.executable, "-m", "meshnode", "eval", "qa", "-", "--metric=exact", "--encoding=cp932", "--json"]
    data = gzip.compress(table("piped").encode("cp932"))
    done = subprocess.run(command, input=data, env=cluster.environment, stdout=subprocess.PIPE, check=True)
    assert json.loads(done.stdout)["score"] == 100


@pytest.fixture
def client(cluster, monkeypatch):
    monkeypatch.chdir(cluster.folder)
    with meshnode.connect(cluster.nodes[0].seed) as connected:
        yield connected


@pytest.mark.parametrize("is_detached", [False, True])
@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("evaluate", {}),
        ("optimize", {"max_trials": 2, "train": "train.csv", "test": ["test.csv"]}),
        ("select_demos", {"k": 1, "val": "train.csv", "test": "test.csv"}),
    ],
)
def test_methods(client, method, options, is_detached):
    if is_detached:
        start = getattr(client.detached, method)
    else:
        start = client.demos.select if method == "select_demos" else getattr(client, method)
    with pytest.raises(meshnode.InvalidInput, match=REFUSAL):
        start("qa", "data.csv", **options)
    started = start("qa", "data.csv", encoding="cp932", **options)
    result = started.wait() if is_detached else started
    assert (result.held_out if method == "select_demos" else result).score == 100


def test_the_option_applies_to_read_examples_unless_that_has_an_encoding(client):
    assert client.evaluate("qa", meshnode.read_examples("data.csv"), encoding="cp932").score == 100
    assert client.evaluate("qa", meshnode.read_examples("data.csv", encoding="cp932"), encoding="ascii").score == 100


def test_a_run_resumes_with_the_same_examples_in_any_encoding(client, tmp_path):
    (tmp_path / "utf8.csv").write_bytes(table("data").encode())
    runs = f"file://{tmp_path}/runs"
    first = client.evaluate("qa", tmp_path / "utf8.csv", runs=runs)
    with pytest.raises(meshnode.InvalidInput, match=REFUSAL):
        client.evaluate("qa", "data.csv", runs=runs, run=first.run)
    resumed = client.evaluate("qa", "data.csv", runs=runs, run=first.run, encoding="cp932")
    assert (resumed.run, resumed.score) == (first.run, 100)


async def test_a_race(tmp_path):
    (tmp_path / "data.csv").write_bytes(table("data").encode("cp932"))
    async with meshnode.Node(meshnode.Config(port=0, http=False), app=app) as node:
        results = await node.race("qa", tmp_path / "data.csv", {"a": {}, "b": {"cache": False}}, encoding="cp932")
    assert [result.score for result in results.values()] == [100, 100]
