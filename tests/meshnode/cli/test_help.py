"""The word `help`, and suggestions for mistyped commands, options and choices."""

import click
import pytest
from click.testing import CliRunner

from meshnode.cli.commands import cli


def output_of(*words):
    result = CliRunner().invoke(cli, words, prog_name="meshnode")
    assert result.exit_code == 0, result.output
    return result.stdout


def test_help_equals_the_flag_for_every_command():
    def check(command, path):
        expected = output_of(*path, "--help")
        assert output_of("help", *path) == expected
        assert output_of(*path[:-1], "help", path[-1]) == expected
        if isinstance(command, click.Group):
            assert output_of(*path, "help") == expected
            for name, inner in command.commands.items():
                check(inner, [*path, name])

    assert output_of("help") == output_of("help", "help") == output_of("help", "-h") == output_of("--help")
    for name, command in cli.commands_by_name().items():
        check(command, [name])


def test_help_never_runs_the_command():
    assert output_of("help", "exec", "false") == output_of("exec", "--help")


async def test_help_can_be_an_argument(meshnode):
    assert "there is no run 'help'" in (await meshnode.run("runs", "show", "help")).error


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("hlep", "help"),
        ("STATUS", "status"),
        ("help stauts", "status"),
        ("help runs shwo", "show"),
        ("runs list --limt 3", "--limit"),
        ("submit --restart nevr job.py", "never"),
        ("up --unset acept-apps", "accept-apps"),
        ("config --provider opnai", "openai"),
    ],
)
async def test_a_mistyped_word_gets_one_suggestion(meshnode, line, meant):
    outcome = await meshnode.run(*line.split())
    assert outcome.code == 2
    assert f"; did you mean '{meant}'? " in outcome.error
    assert outcome.error.lower().count("did you mean") == 1
