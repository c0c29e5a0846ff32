"""Every command that a message of the source suggests exists, and takes the flags that it is given."""

import ast
import re
from pathlib import Path

import click
import pytest

import meshnode
from meshnode.cli.commands import COMMANDS, cli

ROOT = Path(meshnode.__file__).parent
VALUE = "VALUE"  # stands for an expression in an f-string
SUGGESTION = re.compile(r"(`)meshnode ([^`]+)`|(?<![\w`./-])meshnode ((?:[^\s`;,()]+ ?)+)")


def strings_in(path):
    """Yield a file's strings with their line numbers. The literal alternatives in an f-string are included."""

    def text_of(node):
        if isinstance(node, ast.JoinedStr):
            return "".join(map(text_of, node.values))
        if isinstance(node, ast.FormattedValue | ast.IfExp):
            return text_of(node.value if isinstance(node, ast.FormattedValue) else node.body)
        return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else VALUE

    source = path.read_text()
    if path.suffix == ".js":
        lines = enumerate(re.sub(r"\$\{[^}]*\}", VALUE, source).splitlines(), 1)
        yield from ((at, text) for at, line in lines for text in re.split('[`"]', line)[1::2])
    elif "meshnode " in source or '"meshnode",' in source:
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.JoinedStr | ast.Constant):
                yield node.lineno, text_of(node)
            elif isinstance(node, ast.List) and node.elts and text_of(node.elts[0]) == "meshnode":
                yield node.lineno, " ".join(map(text_of, node.elts))


def problems_of(text):
    for is_quoted, quoted, bare in SUGGESTION.findall(text):
        words, command = (quoted or bare).rstrip(".:?'\" ").split(), cli
        if not words or not (is_quoted or words[0] in COMMANDS):
            continue  # the product's name in a sentence
        while isinstance(command, click.Group) and words and re.fullmatch(r"[a-z][a-z-]*", words[0]):
            if (inner := command.get_command(click.Context(command), words[0])) is None:
                if is_quoted or not command.invoke_without_command:
                    yield f"{text!r}: no command {words[0]}"
                break
            command, words = inner, words[1:]
        if isinstance(command, click.Group) and words[:1] == [VALUE]:
            continue
        options = command.get_params(click.Context(command))
        flags = {flag for option in options for flag in (*option.opts, *option.secondary_opts)}
        used = re.findall(r"(?<![\w-])--[a-z][a-z-]*", " ".join(words).partition(" -- ")[0])
        yield from (f"{text!r}: no flag {flag}" for flag in used if flag not in flags)


@pytest.mark.slow
def test_suggested_commands_parse():
    files = [*ROOT.rglob("*.py"), *ROOT.rglob("*.js")]
    strings = [
        (f"{path.name}:{line}", text) for path in files for line, text in strings_in(path) if "meshnode " in text
    ]
    assert len(strings) > 200
    assert [f"{where} {problem}" for where, text in strings for problem in problems_of(text)] == []


@pytest.mark.parametrize(
    "text", ["see `meshnode runs stop VALUE`", "resume with: meshnode demos select qa --budget 2", "`meshnode nothing`"]
)
def test_invalid_suggestions_are_detected(text):
    assert list(problems_of(text))
