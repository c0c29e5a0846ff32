"""Generates docs/commands.md from the CLI definitions: python -m tests.docs.commands"""

from __future__ import annotations

from collections.abc import Iterator
from inspect import cleandoc

import click

from meshnode.cli.commands import HEADINGS, cli
from meshnode.cli.connection.flags import RenamedOption
from tests.docs.pages import ROOT

PAGE = ROOT / "docs" / "commands.md"
ABOUT = """\
# Commands

`meshnode COMMAND --help` prints the same text.

- `--json` prints one JSON value on stdout, for scripts. Messages and progress go to stderr.
- `meshnode --help` lists the everyday commands, and `meshnode --help-all` all of them.
- `--on HOST` chooses the host that a command reports on or changes, by name or id.
- A command exits with 0 on success, 1 on failure, 2 on a usage error, and 130 after Ctrl-C.
  An error is one line on stderr that begins with `error:`.

## Reaching a mesh

A machine that ran `meshnode up` or `meshnode join` needs no flags. Every command that uses a mesh takes the first of
these that applies:

| given | the command uses |
|---|---|
| `--node NAME`, `--node HOST:HTTPPORT` or `--node URL` | that node's HTTP API |
| `--seed HOST:PORT` | a temporary client, which joins through that member and leaves when the command ends |
| a node on this machine | its HTTP API; among several meshes, the saved one |
| the saved mesh, whose node is stopped | a temporary client |

- For `--node` on another machine, see [operating.md](operating.md#ports-and-addresses). `--tls-ca FILE` names the
  issuer of its certificate.
- With `--seed`, `--mesh-key FILE` defaults to the key of a local node in that mesh, or of the saved mesh.
- `leave`, `keys reload`, `models reload`, `models key shared` and `models env` need the HTTP port of a running node,
  so their `--seed` must be a node on this machine.
- With `--app` or `--here`, the work runs in this process, with the saved mesh's models and variables. `--no-mesh`
  leaves the mesh out."""
#: Options documented once, in the introduction.
COMMON = {"--node", "--tls-ca", "--json", "--help"}
#: A command that shares more options than this with an earlier one links to it instead.
MANY = 10


def written() -> str:
    """Render the page."""
    documented: dict[str, set[str]] = {}
    commands = (line for name in cli.commands_by_name() for line in _command(name, documented))
    return "\n".join([ABOUT, "\n## All commands", *_overview(), *commands, ""])


def _overview() -> Iterator[str]:
    for name, command in cli.commands_by_name().items():
        if name in HEADINGS:
            yield f"\n| {HEADINGS[name]} | purpose |\n|---|---|"
        yield f"| [`{name}`](#meshnode-{name}) | {_cell(_first_sentence(command))} |"


def _command(name: str, documented: dict[str, set[str]], above: click.Context | None = None) -> Iterator[str]:
    parent = above or click.Context(cli, info_name="meshnode")
    assert isinstance(parent.command, click.Group)
    command = parent.command.get_command(parent, name)
    assert command is not None
    context = click.Context(command, info_name=name, parent=parent)
    usage = " ".join(command.collect_usage_pieces(context)).replace("[OPTIONS] ", "").replace("[OPTIONS]", "")
    yield f"\n{'##' if above is None else '###'} {context.command_path}\n"
    yield f"`{f'{context.command_path} {usage}'.strip()}`\n"
    yield "\n\n".join(filter(None, [cleandoc(command.help or ""), command.epilog]))
    options = {
        ", ".join(one.opts[:1] if isinstance(one, RenamedOption) else one.opts + one.secondary_opts)
        + f" {one.make_metavar(context)}" * (not one.is_flag and not one.count): one.help
        for one in command.get_params(context)
        if isinstance(one, click.Option) and not one.hidden
        if not COMMON.intersection(one.opts) and not _is_mesh_option(one)
    }
    path = context.command_path
    like = next((other for other, its in documented.items() if len(its & options.keys()) > MANY), None)
    documented[path] = set(options)
    if like is not None:
        yield f"\nIt takes the options of [`{like}`](#{like.replace(' ', '-')})."
        options = {option: text for option, text in options.items() if option not in documented[like]}
    if options:
        yield "\n| option | meaning |\n|---|---|"
        yield from (f"| `{_cell(option)}` | {_cell(text or '')} |" for option, text in options.items())
    if isinstance(command, click.Group):
        for inner in command.list_commands(context):
            yield from _command(inner, documented, context)


def _is_mesh_option(option: click.Option) -> bool:
    """`start`, `doctor` and `keys` have flags of these names with meanings of their own."""
    return option.opts[0] in ("--seed", "--mesh-key") and not option.expose_value


def _first_sentence(command: click.Command) -> str:
    return " ".join((command.help or "").split("\n\n")[0].split()).partition(". ")[0].rstrip(".") + "."


def _cell(text: str) -> str:
    return text.replace("|", "\\|")


if __name__ == "__main__":
    PAGE.write_text(written())
