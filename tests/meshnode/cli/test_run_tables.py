"""The contents of the tables of rows, `runs diff` and `runs list`."""

import json
from contextlib import closing

from click.testing import CliRunner

import meshnode.runs
from meshnode.account import Account, Step
from meshnode.cli.runs.commands import runs
from meshnode.cli.runs.rows import print_rows
from meshnode.evaluation.coordinator import evaluate
from meshnode.evaluation.results import Row
from meshnode.storage import open_runs
from tests.meshnode.evaluation.mesh import mesh_of

FILMS = [{"notes": "never read " * 10, "title": "Dogville", "genre": "Crime"}]


def output_of(url, *command):
    return CliRunner().invoke(runs, [*command, "--runs", url], catch_exceptions=False).stdout


async def evaluate_guess(url, genre, state):
    mesh, _ = mesh_of(1, lambda inputs: {"reasoning": "because " * 10, "genre": genre})
    result = await evaluate(mesh, "qa", FILMS, metric="exact@genre", runs=url, state=json.dumps(state).encode())
    return result.run


async def test_a_diff_counts_the_demos_and_shows_the_label(tmp_path):
    url = f"sqlite:///{tmp_path}/runs.db"
    before = await evaluate_guess(url, "Drama", {"demos": [{"title": "Alien"}] * 64, "instructions": "Guess."})
    after = await evaluate_guess(url, "Crime", {"demos": [{"title": "Heat"}] * 64, "instructions": "Think."})
    table, _, differences = output_of(url, "diff", before, after).partition("program differences")
    assert table.split()[-3:] == ["Crime", "Drama", "Crime"]
    assert [line.partition(" (digest")[0] for line in differences.splitlines()[2:]] == [
        "-demos: 64 demos",
        "-instructions: Guess.",
        "+demos: 64 demos",
        "+instructions: Think.",
    ]
    assert "+demos[63].title: Heat" in json.loads(output_of(url, "diff", before, after, "--json"))["diff"]


def test_the_inputs_that_a_step_has_read_come_first(capsys):
    account = Account(uses=[], steps=[Step("guess", '{"title":"Dogville"}', "{}")])
    print_rows([Row(index=0, score=0.0, example=FILMS[0], prediction={"genre": "?"}, account=account)], as_json=False)
    assert "title: Dogville · notes: never" in capsys.readouterr().out


def test_an_unknown_label_has_no_column(capsys):
    print_rows([Row(index=0, score=0.0, example={"text": "t", "wanted": "a"}, prediction={"team": "b"})], as_json=False)
    assert capsys.readouterr().out.splitlines()[0].split() == ["row", "score", "input", "output"]


async def test_a_long_error_is_shortened_unless_the_failed_rows_are_requested(tmp_path):
    def fail(inputs):
        raise ValueError("<p>Not found</p> " * 20 + "</html>")

    url = f"sqlite:///{tmp_path}/runs.db"
    mesh, _ = mesh_of(1, fail)
    await evaluate(mesh, "qa", [{"text": "t", "answer": "a"}], metric="exact", runs=url)
    assert max(map(len, output_of(url, "show", "--worst", "1").splitlines())) < 170
    assert "</html>" in output_of(url, "show", "--failed")


def test_the_kind_of_an_optimization_has_its_stored_spelling_only_in_json(tmp_path):
    url = f"sqlite:///{tmp_path}/runs.db"
    with closing(open_runs(url)) as store:
        store.create_run("qa", kind="optimisation", run_id="r1")
    for command in ("show", "list"):
        assert "optimization" in output_of(url, command).split()
        assert '"optimisation"' in output_of(url, command, "--json")
    with meshnode.runs.load(runs=url) as run:
        assert "optimization of qa" in repr(run)
