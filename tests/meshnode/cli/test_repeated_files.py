"""No command silently drops the first value of a repeated file option."""

import re

import click
import pytest

from meshnode.cli.commands import cli

#: Options whose values are no files, although their help mentions one.
NOT_FILES = re.compile(r"URL|MODULE:ATTR|NAME|HOST|RUN|N\b|USD|SIZE|M$|JSON$|TEXT")


def options_of(command, path):
    yield from ((path, one) for one in command.params if isinstance(one, click.Option) and not one.is_flag)
    for name, inner in getattr(command, "commands", {}).items():
        yield from options_of(inner, [*path, name])


def takes_file(option):
    if isinstance(option.type, click.Path) or re.search(r"FILE|DIR|PATH|\.json", option.metavar or ""):
        return True
    is_string = option.type is click.STRING and not NOT_FILES.match(option.metavar or "")
    return is_string and bool(re.search(r"\b(file|folder|directory)\b", option.help or ""))


def resolve(*words):
    cli.resolve_command(click.Context(cli, info_name="meshnode"), list(words))


def test_every_option_for_one_file_refuses_a_second():
    found = [pair for name, command in cli.commands_by_name().items() for pair in options_of(command, [name])]
    found = [(path, option) for path, option in found if takes_file(option)]
    assert {"--out", "--tls-ca", "--accept-apps", "--config", "--env-file"} <= {one.opts[0] for _, one in found}
    for path, option in found:
        flag = option.opts[0]
        resolve(*path, flag, "a")
        if option.multiple:
            resolve(*path, flag, "a", flag, "b")
        else:
            with pytest.raises(click.UsageError, match=f"^{flag} takes one file"):
                resolve(*path, flag, "a", f"{option.opts[-1]}=b")


@pytest.mark.parametrize(
    ("line", "flag", "command"),
    [
        ("eval qa dev.csv --out a.csv --out=b.csv", "--out", "eval"),
        ("ecosystems --mesh-key a restart x --mesh-key b", "--mesh-key", "ecosystems restart"),
        ("vars set x -1 --tls-ca a --tls-ca b", "--tls-ca", "vars set"),
        ("jobs submit --folder a --folder b job.py", "--folder", "submit"),
    ],
)
async def test_a_repetition_is_a_usage_error(meshnode, line, flag, command):
    outcome = await meshnode.run(*line.split())
    assert outcome.code == 2
    assert outcome.error.startswith(f"{flag} takes one file or folder")
    assert outcome.error.endswith(f"see `meshnode {command} --help`")


@pytest.mark.parametrize(
    "line",
    [
        "submit --out a python job.py --out b --out c",
        "vars set --tls-ca a -- --tls-ca --tls-ca",
        "eval qa dev.csv --name --out --out a.csv",
        "start --port 1 --port 2",
    ],
)
def test_other_words_are_no_repetition(line):
    resolve(*line.split())


async def test_a_flag_overrides_the_environment(meshnode):
    assert (await meshnode.run("keygen")).code == 0
    assert (await meshnode.run("ca", "init", "--mesh-key", "mesh.key", MESHNODE_KEY_FILE="missing.key")).code == 0
