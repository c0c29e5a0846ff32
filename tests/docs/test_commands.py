"""Every `meshnode` command in the docs parses with the current CLI; none is run."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator

import click
import pytest

from meshnode.cli.commands import COMMANDS, cli
from tests.docs import commands
from tests.docs.command_parser import parse
from tests.docs.pages import PAGES, Piece, blocks, code

PROMPT = re.compile(r"^(host-\w+\$|[A-Z_]+=\S*)$")
NO_ARGUMENTS = {"…", "..."}  # placeholders for the reader


def shell_commands(text: str) -> Iterator[list[str]]:
    """Yield the words of each shell command, including those in `$(…)` and `sh -c`."""
    text = re.sub(r"(^|\s)#.*$", "", text.replace("\\\n", " "), flags=re.MULTILINE)
    for inner in re.findall(r"\$\(([^()]*)\)", text):
        yield from shell_commands(inner)
    reader = shlex.shlex(text, posix=True, punctuation_chars="();<>|&\n")
    reader.whitespace, reader.commenters, reader.whitespace_split = " \t", "", True
    words: list[str] = []
    for word in reader:
        if word and set(word) <= set("();<>|&\n"):
            yield words
            words = []
        elif "\n" in word:  # the script passed to `sh -c`
            yield from shell_commands(word)
        else:
            words.append(word)
    yield words


def arguments(words: list[str]) -> list[str] | None:
    """Return the arguments of a direct or containerized `meshnode` invocation, or None."""
    while words and PROMPT.match(words[0]):
        words = words[1:]
    for position, word in enumerate(words):
        if word == "meshnode" and (position == 0 or COMMANDS.keys() & words[position + 1 : position + 2]):
            return [each for each in words[position + 1 :] if each not in NO_ARGUMENTS]
    return None


def lines() -> Iterator[tuple[Piece, list[str]]]:
    for block in (block for page in PAGES for block in blocks(page) if block.language == "sh"):
        for words in shell_commands(block.text):
            if (argv := arguments(words)) is not None:
                yield block, argv


def test_commands_in_blocks_parse() -> None:
    found, refused = list(lines()), []
    for block, argv in found:
        try:
            parse(argv)
        except click.UsageError as error:
            refused.append(f"{block} meshnode {shlex.join(argv)}: {error.format_message()}")
    assert len(found) > 50
    assert refused == []


def test_every_recipe_starts_its_node_with_a_data_directory() -> None:
    """Otherwise a restart deletes its keys and budgets. Batch jobs do not vote, and need none."""
    starts = [(block, argv) for block, argv in lines() if argv[:1] == ["start"] and "#SBATCH" not in block.text]
    assert [str(block) for block, argv in starts if "--data-dir" not in argv] == []


def test_commands_within_text_exist_with_their_flags() -> None:
    unknown = []
    for piece in (piece for page in PAGES for piece in code(page)):
        words = piece.text.split()
        if words[:1] != ["meshnode"] and not (words[0] in COMMANDS and "--" in piece.text):
            continue  # a word like any other
        command: click.Command = cli
        for word in words[words[0] == "meshnode" :]:
            if not isinstance(command, click.Group) or word.startswith("-") or word.isupper() or word in NO_ARGUMENTS:
                break
            inner = command.get_command(click.Context(command), word)
            if inner is None:
                unknown.append(f"{piece} {piece.text}")
                break
            command = inner
        options = command.get_params(click.Context(command))
        flags = {flag for option in options for flag in (*option.opts, *option.secondary_opts)}
        used = {word.partition("=")[0].rstrip(",") for word in words if word.startswith("--") and word != "--"}
        unknown += [f"{piece} {piece.text}: {flag}" for flag in used - flags if command is not cli]
    assert unknown == []


def test_command_reference_is_up_to_date() -> None:
    assert commands.PAGE.read_text() == commands.written(), "bring it up to date: python -m tests.docs.commands"


@pytest.mark.parametrize(
    "line", ["members --nothing", "members more", "vars get x --consistency fresh", "nothing", "vars set x"]
)
def test_invalid_commands_are_detected(line: str) -> None:
    with pytest.raises(click.UsageError):
        parse(line.split())
