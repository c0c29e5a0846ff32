"""The output and the file of a demo selection: scores, sizes, the first demos and the tolerance."""

import json
import re
from contextlib import closing

import dspy
import msgspec
import pytest
from click.testing import CliRunner

from meshnode.cli.optimize import promote as promotion
from meshnode.cli.optimize.demos import demos
from meshnode.cli.optimize.selection_file import read_selection, write_selection
from meshnode.cli.optimize.selection_report import describe_tolerance, print_sizes, print_vote, report_selection
from meshnode.cli.runs.commands import runs
from meshnode.errors import MeshError
from meshnode.evaluation.state_loading import state_as_object
from meshnode.integrations.dspy.report import Report
from meshnode.optimization.results import HeldOut
from meshnode.optimization.tradeoff import TradeOff
from meshnode.storage import open_runs
from tests.compatibility.releases import HERE
from tests.support.selection_summary import SIZES, SUMMARY, TESTED

ROWS = ["64 93.75 48 2,950 0.45", "16 95.83 48 773 0.12 chosen", "4 62.50 16 - -"]


def selection(count, **fields):
    """Return the JSON of a local selection with so many demos."""
    found = {"decided": "local", "digest": "d1", "reason": "it is alone", "proof": None, "run": "r1"}
    found["demos"] = [{"question": f"case {number}"} for number in range(count)]
    return found | {"scores": [0.9583] * count, "proposers": [["a"]] * count, "traces": [[]] * count} | fields


def lines_of(text):
    return [" ".join(line.split()) for line in text.splitlines() if re.search(r"\w", line)]


def test_the_report_has_the_held_out_score_and_the_sizes_but_no_demo_or_hash(capsys):
    report_selection(selection(16, held_out=TESTED, sizes=SIZES, examples=48, train=72), None, as_json=False)
    assert lines_of(capsys.readouterr().out) == [
        "held-out score 72.50 (95 % interval 57.00 to 84.00; 40 test examples)",
        "improvement +30.00 over 42.50 without demos (95 % interval +12.00 to +48.00); established",
        "sizes tried; the chosen one's search score is optimistic",
        "demos search score examples prompt tokens USD per 1,000 calls",
        *ROWS,
        "- is unknown: the runs came from a cache, failed, or reported no tokens",
        "demos 16",
        "decided local",
        "examples 48 to score, 72 for demos",
        "run r1",
    ]


def test_no_demos_are_a_result_that_loads_and_can_be_promoted(tmp_path, capsys, monkeypatch):
    program = dspy.Predict("question -> answer")
    tested = TESTED | {"base_score": 72.5, "difference": 0.0, "difference_interval": [0, 0], "established": False}
    found = selection(0, held_out=tested, sizes=[SIZES[1] | {"demos": 0}], dspy_state=program.dump_state())
    found["dspy_state"]["metadata"] = {"dependency_versions": dspy.utils.saving.get_dependency_versions()}
    out = tmp_path / "demos.json"
    report_selection(found, out, as_json=False)
    first, score, gain, *others = lines_of(capsys.readouterr().out)
    assert first.startswith("No demos were selected")
    assert score.startswith("held-out score 72.50")
    assert gain == "improvement none; this is the program without demos"
    assert "0 95.83 48 773 0.12 chosen" in others

    program.demos = [dspy.Example(question="earlier")]
    program.load(out)
    assert (program.demos, state_as_object(out)) == ([], {"demos": []})
    monkeypatch.setattr(promotion, "post", lambda *_, **__: {})
    assert CliRunner().invoke(promotion.promote, ["qa", str(out), "--json"]).exit_code == 0


@pytest.mark.parametrize("sizes", [[], SIZES])
def test_an_empty_result_that_was_not_chosen_is_an_error(tmp_path, sizes):
    with pytest.raises(MeshError, match="no demo was selected"):
        report_selection(selection(0, sizes=sizes), tmp_path / "demos.json", as_json=False)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("nodes", "kind", "tolerated", "text"),
    [
        (3, "crash-tolerant", 0, "not checked against lying nodes, since tolerating one needs four nodes"),
        (4, "crash-tolerant", 0, "not checked against lying nodes"),
        (10, "byzantine-tolerant", 1, "checked against 1 lying node"),
        (10, "byzantine-tolerant", None, "checked against 3 lying nodes"),
        (10, "crash-tolerant", None, "not checked against lying nodes"),
    ],
)
def test_the_tolerance_is_exact_also_for_an_earlier_release(nodes, kind, tolerated, text):
    found = {"fault_tolerance": kind, "proof": {"validators": dict.fromkeys(range(nodes))}}
    found |= {} if tolerated is None else {"tolerated": tolerated}
    assert describe_tolerance(found) == f"{kind}; scores {text}"


def test_a_size_shows_its_failed_examples(capsys):
    print_sizes([{**SIZES[0], "failed": 16}], None)
    assert "16 failed" in capsys.readouterr().out


def test_a_size_without_a_price_says_so(capsys):
    print_sizes([{**SIZES[0], "usd_per_1000": None}], None)
    assert "the model has no known price" in capsys.readouterr().out


def test_a_file_holds_the_sizes_and_the_held_out_score(tmp_path):
    proven = read_selection(HERE / "stored/38d8a14/results-sqlite/selected.json")
    found = json.loads(msgspec.json.encode(proven)) | {"held_out": TESTED, "sizes": SIZES}
    write_selection(found, tmp_path / "demos.json")
    shown, verified = (CliRunner().invoke(demos, [one, str(tmp_path / "demos.json")]) for one in ("show", "verify"))
    assert shown.stdout.startswith("held-out score  72.50")
    assert ROWS[0] in lines_of(shown.stdout)
    assert "the proof covers neither" in shown.stderr
    assert "scores not checked against lying nodes" in verified.stdout


@pytest.mark.parametrize(
    ("summary", "expected"),
    [
        (SUMMARY, [*ROWS, "held-out score 72.50 (95 % interval 57.00 to 84.00; 40 test examples)", "tolerated 1"]),
        ({"score": 95.83, "best": 1, "decided": "mesh"}, ["search score 95.83, which is optimistic"]),
    ],
)
def test_runs_show_labels_each_score_of_a_selection(tmp_path, summary, expected):
    url = f"sqlite:///{tmp_path}/runs.db"
    with closing(open_runs(url)) as store:
        store.create_run("qa", kind="selection", settings={"metric": "exact"}, run_id="r1")
        store.end_run("r1", "done", summary)
    lines = lines_of(CliRunner().invoke(runs, ["show", "r1", "--runs", url], catch_exceptions=False).stdout)
    assert set(expected) <= set(lines)
    assert not [line for line in lines if line.startswith(("score ", "best "))]


def test_an_interval_without_width_is_not_shown(capsys):
    tested = TESTED | {"interval": [72.5, 72.5], "difference_interval": [30.0, 30.0]}
    report_selection(selection(1, held_out=tested), None, as_json=False)
    for text in (capsys.readouterr().out, str(Report(held_out=msgspec.convert(tested, HeldOut)))):
        assert "95 %" not in text
        assert "(too little variation for an interval); established" in text


def test_the_dspy_report_aligns_a_long_label():
    kind = TradeOff(**dict.fromkeys(TradeOff.__struct_fields__) | {"score": 80.0, "examples": 5})
    first, second = str(Report(held_out=None, kinds={"nearest examples": kind})).splitlines()
    assert first.index("none") == second.index("80.00")


def test_a_demo_of_several_predictors_starts_with_the_programs_input(capsys):
    demo = {"act": {"summary": "long " * 100}, "classify": {"email": "hello", "kind": "other"}}
    print_vote(selection(1, demos=[demo], inputs=["email"]))
    assert '{"classify": {"email": "hello", "kind": "other"}, "act"' in capsys.readouterr().out


def test_a_lower_bound_on_the_spend_names_the_lost_node(capsys):
    spent = {"usd": 0.16, "calls": 2, "prompt_tokens": 90, "completion_tokens": 10, "lacks": ["host-b"]}
    report_selection(selection(4, spent=spent), None, as_json=False)
    printed = capsys.readouterr()
    assert "at least 0.16 USD" in printed.out
    assert printed.err.count("the spend may lack the last calls of host-b, which could not be reached") == 1
