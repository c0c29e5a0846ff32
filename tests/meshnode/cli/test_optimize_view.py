"""The terminal view of a running optimization."""

import io

import msgspec
from rich.console import Console

from meshnode.cli.optimize.costs import target_pairs
from meshnode.cli.optimize.view import render
from meshnode.optimization.instruction_diff import diff_instructions
from meshnode.optimization.results import OptimizationProgress, TrialProgress
from meshnode.optimization.search_space import Candidate


def lines_of(progress, width=80, height=23):
    console = Console(file=io.StringIO(), width=width)
    console.print(render("qa", progress, width, height))
    return console.file.getvalue().splitlines()


def progress_of(count, instructions="Answer in full.", **fields):
    statuses = ["done", "done", *["dropped"] * (count - 3), "running"]
    trials = [
        TrialProgress(number=n, status=status, score=50 + 20 * (n == 1), examples=16, **fields)
        for n, status in enumerate(statuses)
    ]
    diffs = diff_instructions({"instructions": "Answer briefly."}, Candidate({"instructions": instructions}))
    figures = {"done": count - 1, "budget": count, "best": 1, "score": 70, "base_score": 50, "evaluated": 9}
    return msgspec.to_builtins(OptimizationProgress(**figures, seconds=3, trials=trials, instruction_diffs=diffs))


def test_every_part_fits_a_small_terminal():
    lines = lines_of(progress_of(200, spent_usd=0.25, model="small", usd_per_1000=1.5))
    text = "\n".join(lines)
    assert len(lines) <= 23
    assert lines[0] == "qa: 199/200 trials, best 70.00 (trial 1), base 50.00, 3 s"
    assert "best score against dollars spent" in text
    assert "candidates: 1 running, 2 done, 197 dropped" in text
    assert [line.split()[3] for line in lines if "small" in line] == ["best", "running", "dropped", "dropped"]
    assert lines[-1] == "Answer [-briefly-] {+in full+}."


def test_without_prices_it_plots_trials_and_user_text_stays_text():
    text = "\n".join(lines_of(progress_of(4, "Answer \x1b[2J [bold]now.", note="\x1b]0;title")))
    assert "best score against trials" in text
    assert "[bold]now" in text
    assert "\x1b" not in text


def test_the_reports_of_a_queued_run_and_of_an_earlier_release_have_one_line():
    assert lines_of({"done": 0, "score": 0.0}) == ["qa: starting"]
    old = {"done": 2, "budget": 9, "best": 1, "score": 70, "base_score": 50, "seconds": 1, "spent": {"usd": 0.5}}
    assert lines_of(old) == ["qa: 2/9 trials, best 70.00 (trial 1), base 50.00, 0.50 USD, 1 s"]


def test_a_search_cut_short_does_not_claim_the_best_score():
    """Its result may be the cheap candidate that was being tested."""
    result = {"target": 85, "meets_target": False, "score": 90}
    assert "the one with the best score" in target_pairs(result)["target"]
    said = target_pairs(result | {"complete": False})["target"]
    assert said == "85: not confirmed by the held-out examples before the budget ran out"
