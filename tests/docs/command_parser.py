"""Checks a command line against the CLI, without running it."""

import click

from meshnode.cli.commands import cli


def parse(argv: list[str]) -> None:
    """Parse arguments with click, ignoring missing files. Raises UsageError."""
    context, command = click.Context(cli, info_name="meshnode"), cli
    while isinstance(command, click.Group) and argv and not argv[0].startswith("-"):
        found = command.get_command(context, argv[0])
        if found is None:
            if command.invoke_without_command:
                break
            raise click.UsageError(f"there is no {context.command_path} {argv[0]}")
        context = click.Context(found, info_name=argv[0], parent=context, **found.context_settings)
        command, argv = found, argv[1:]
    values, rest, _ = command.make_parser(context).parse_args(list(argv))
    if rest:
        raise click.UsageError(f"it does not take {rest}")
    for option in command.get_params(context):
        try:
            option.handle_parse_result(context, values, [])
        except click.BadParameter:
            if not isinstance(option.type, click.Path | click.File):
                raise
