"""The row output of `meshnode eval`."""

import csv
import json
import os
import xml.etree.ElementTree as ET

import pytest

from meshnode.cli.evaluate.rows import EvalRowWriter
from meshnode.errors import InvalidInput
from tests.support.commands import COMMANDS, ROOT

DATA = [{"text": text, "answer": text[::-1]} for text in ("abc", "=1+1", "bad\x00", "héé", "no")]


def row(index, score=1.0, error=None):
    failed = error and {"type": "ValueError", "message": error, "traceback": f"Traceback\n{error}"}
    execution = {"node": "a", "seconds": 0.1}
    return {"index": index, "score": score, "prediction": {"answer": "=1+1"}, "error": failed, **execution}


def test_rows_are_written_and_the_worst_are_tracked(tmp_path):
    with EvalRowWriter(DATA, out=tmp_path / "rows.csv", junit=tmp_path / "report.xml") as rows:
        for index, score in enumerate((1.0, 0.0, 0.0, 0.5, 0.9)):
            rows.take(row(index, score, "half \ud83d, and \x00 <b>" if index == 2 else None))
        assert [(one.index, one.example) for one in rows.worst()] == [(2, DATA[2]), (1, DATA[1]), (3, DATA[3])]
        rows.commit()
    with (tmp_path / "rows.csv").open(newline="") as file:
        lines = list(csv.DictReader(file))
    assert lines[1]["input.text"] == "'=1+1"
    assert [line["score"] for line in lines] == ["1.0", "0.0", "0.0", "0.5", "0.9"]
    cases = ET.parse(tmp_path / "report.xml").getroot()
    assert [case[0].tag if len(case) else "passed" for case in cases] == [
        "passed",
        "failure",
        "error",
        "passed",
        "passed",
    ]
    assert cases[2][0].get("message") == "half \\ud83d, and \\x00 <b>"


def test_an_unknown_output_extension_is_rejected_early(tmp_path):
    with pytest.raises(InvalidInput, match="end its name in"), EvalRowWriter(None, out=tmp_path / "rows.xls"):
        pass


@pytest.mark.slow
def test_low_score_and_total_failure_have_distinct_exit_codes(tmp_path):
    data = tmp_path / "data.jsonl"
    data.write_text("".join(json.dumps({"text": text, "answer": "cba"}) + "\n" for text in ("abc", "abd")))
    bad = tmp_path / "bad.jsonl"
    bad.write_text('{"text": "bad", "answer": "x"}\n')

    def run(program, file, *more):
        command = ("eval", program, str(file), "--metric", "exact", "--app", "tests.e2e.app:app", *more)
        return COMMANDS.run(*command, env=dict(os.environ), cwd=ROOT, timeout_s=150)

    out = tmp_path / "rows.jsonl"
    done = run("reverse", data, "--fail-under", "60", "--budget-usd", "1", "--out", str(out))
    assert (done.returncode, done.stderr.strip().splitlines()[-1]) == (3, "score 50.00 is below 60")
    assert "--budget had no effect" in done.stderr
    assert "node" not in done.stdout.partition("the worst rows")[2].splitlines()[2].split()
    assert [json.loads(line)["example"]["text"] for line in out.read_text().splitlines()] == ["abc", "abd"]
    table = tmp_path / "rows.csv"
    run("reverse", data, "--out", str(table), "--no-keep")
    with table.open(newline="") as file:
        assert all(line["node"] and float(line["seconds"]) > 0 for line in csv.DictReader(file))
    failed = run("picky", bad, "--no-keep", "--budget", "1", "--repeat", "2")
    assert "run 2: 1 row failed, e.g. ValueError: " in failed.stderr
    assert (failed.returncode, "had no effect" in failed.stderr) == (1, False)
    repeated = run("reverse", data, "--repeat", "2", "--json")
    result = json.loads(repeated.stdout)
    assert (result["score"], result["spread"], len(result["runs"])) == (50.0, 0.0, 2)
    rescore = ("runs", "rescore", result["runs"][0]["run"], "--metric", "exact@absent")
    rescored = COMMANDS.run(*rescore, env=dict(os.environ), cwd=ROOT, timeout_s=150)
    assert (rescored.returncode, "2 rows failed; see" in rescored.stderr) == (1, True)


@pytest.mark.parametrize("other", [("--out", "rows.csv"), ("--junit", "report.xml"), ("--resume", "last")])
def test_repeat_rejects_incompatible_flags(tmp_path, other):
    data = tmp_path / "data.jsonl"
    data.write_text('{"text": "abc", "answer": "cba"}\n')
    command = ("eval", "reverse", str(data), "--metric", "exact", "--repeat", "2", *other)
    done = COMMANDS.run(*command, env=dict(os.environ), cwd=tmp_path, timeout_s=150)
    assert done.returncode == 2
    assert done.stderr.startswith("error: Invalid value for --repeat: needs data that can be read again, and cannot")
