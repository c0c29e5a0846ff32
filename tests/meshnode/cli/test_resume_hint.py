"""The resume hint for an interrupted run."""

from __future__ import annotations

import shlex
import sys

import click
import pytest

from meshnode.cli.commands import cli
from meshnode.cli.runs.resume_hint import resume_command, with_resume_hint
from meshnode.core.host.node_client import error_from_json
from meshnode.errors import BudgetUsedUp, Unreachable


def parsed(arguments: list[str]) -> click.Context:
    """Parse a command line without running it. Raises UsageError."""
    command: click.Command = cli
    while isinstance(command, click.Group):
        command, arguments = command.get_command(click.Context(command), arguments[0]), arguments[1:]
    return command.make_context("meshnode", arguments)


@pytest.fixture(autouse=True)
def inside_eval():
    with parsed(["eval", "qa", "d", "--metric", "exact", "--budget", "0.10"]):
        yield


def hint_of(monkeypatch: pytest.MonkeyPatch, line: str) -> str:
    monkeypatch.setattr(sys, "argv", ["meshnode", *line.split()])
    with parsed(line.split()), pytest.raises(BudgetUsedUp) as raised, with_resume_hint(lambda: "r7"):
        raise BudgetUsedUp("the budget of run r7 is used up (0.10 USD)", advised_budget_usd=2)
    return str(raised.value)


@pytest.mark.parametrize(
    "line",
    [
        "eval qa d --metric exact --budget 1",
        "eval qa d --metric exact --budget-usd=1 --repeat 3",
        "optimize qa d --metric exact --max-trials 7 --budget-usd 1",
        "optimize qa d --metric exact --model a --model b --budget-usd 1",
        "demos select qa d -k 3 --budget-usd 1",
    ],
)
def test_the_hint_parses_and_changes_only_the_budget(monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    hint = hint_of(monkeypatch, line).partition("resume with: meshnode ")[2]
    before, after = parsed(line.split()).params, parsed(shlex.split(hint)).params
    changed = {name: value for name, value in after.items() if value != before[name] and name != "node"}
    assert changed.pop("repeat", 1) == 1
    assert set(changed.values()) == {"r7", 2.0}
    assert [before[name] for name, value in changed.items() if value == 2.0] == [1.0]


def test_a_comparison_gets_no_command_that_it_would_reject(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "only its own --model" in hint_of(monkeypatch, "eval qa d --metric exact --model a --model b --budget 1")


def test_the_resume_command_keeps_the_original_arguments() -> None:
    assert resume_command(["eval", "qa", "my data.jsonl", "--keep"], "r2") == (
        "meshnode eval qa 'my data.jsonl' --keep --resume r2"
    )
    assert resume_command(["eval", "qa", "--resume", "r1", "d"], "r1") == "meshnode eval qa d --resume r1"
    assert resume_command(["eval", "qa", "--resume=r1", "d"], "r1") == "meshnode eval qa d --resume r1"


def test_the_hint_follows_ctrl_c_or_a_lost_node(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["meshnode", "eval", "qa", "d"])
    with pytest.raises(KeyboardInterrupt), with_resume_hint(lambda: "r7"):
        raise KeyboardInterrupt
    assert "resume with: meshnode eval qa d --resume r7" in capsys.readouterr().err
    with (
        pytest.raises(Unreachable, match=r"it hung up; resume with: .* --resume r7"),
        with_resume_hint(lambda: "r7"),
    ):
        raise Unreachable("it hung up")
    with pytest.raises(KeyboardInterrupt), with_resume_hint(lambda: None):
        raise KeyboardInterrupt
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("given", [["--budget", "0.10"], ["--budget=0.10"], ["--budget-usd", "0.10"]])
def test_an_exhausted_run_budget_suggests_a_larger_one(monkeypatch: pytest.MonkeyPatch, given: list[str]) -> None:
    monkeypatch.setattr(sys, "argv", ["meshnode", "eval", "qa", "d", *given, "--keep"])
    for account, line in (
        ("run r7", "meshnode eval qa d --keep --resume r7 --budget-usd 0.3"),
        ("gpt", f"meshnode eval qa d {' '.join(given)} --keep --resume r7"),
    ):
        with pytest.raises(BudgetUsedUp) as raised, with_resume_hint(lambda: "r7"):
            raise BudgetUsedUp(f"the budget of {account} is used up (0.10 USD)")
        assert str(raised.value).endswith(f"resume with: {line}")


@pytest.mark.parametrize(("message", "run_id"), [("no money left", "r7"), ("the budget of user run r7 is used up", "")])
def test_the_hint_follows_the_errors_field_not_its_wording(monkeypatch, message, run_id):
    monkeypatch.setattr(sys, "argv", ["meshnode", "eval", "qa", "d"])
    with pytest.raises(BudgetUsedUp) as raised, with_resume_hint(lambda: "r7"):
        raise error_from_json({"error": {"code": "budget_used_up", "message": message, "run_id": run_id}}, 402)
    assert str(raised.value).endswith("--budget-usd 0.3") == bool(run_id)
