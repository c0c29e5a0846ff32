"""Formats usage errors, with a suggestion for a mistyped command, option or choice.

Not every supported version of click stores the mistyped word, so it is taken from the message.
"""

from __future__ import annotations

import re

import click

from meshnode.core.text.suggestions import did_you_mean

_UNKNOWN_COMMAND = re.compile(r"No such command '(.*?)'")
_UNKNOWN_CHOICE = re.compile(r"'(.*)' is not one of ")


def describe_usage_error(error: click.UsageError) -> str:
    """Return the message, any suggestion, and where to find help."""
    suggestion = _suggestion(error)
    # For commands and options, the formatted message has click's own suggestion.
    is_replaced = suggestion and not isinstance(error, click.BadParameter)
    message = (error.message if is_replaced else error.format_message()).rstrip(".")
    if suggestion:
        message += f"; {suggestion}"
    if error.ctx is None:
        return message
    return f"{message}{'' if message.endswith('?') else ';'} see `{error.ctx.command_path} --help`"


def _suggestion(error: click.UsageError) -> str:
    if isinstance(error, click.NoSuchOption):
        return did_you_mean(error.option_name, error.possibilities or (), cutoff=0.0)
    if isinstance(error, click.BadParameter) and error.param and isinstance(error.param.type, click.Choice):
        found = _UNKNOWN_CHOICE.match(error.message)
        return did_you_mean(found[1], map(str, error.param.type.choices)) if found else ""
    found = _UNKNOWN_COMMAND.match(error.message)
    if found and error.ctx is not None and isinstance(error.ctx.command, click.Group):
        return _suggest_command(found[1], error.ctx.command, error.ctx)
    return ""


def _suggest_command(typed: str, group: click.Group, context: click.Context) -> str:
    names = group.list_commands(context)
    # The right subcommand is likelier than a similar command. Most of them are those of `runs`.
    for name in sorted(names, key=lambda name: name != "runs"):
        inner = group.get_command(context, name)
        if isinstance(inner, click.Group) and typed in inner.list_commands(context):
            return f"did you mean '{context.command_path} {name} {typed}'?"
    root = context.find_root()
    if isinstance(root.command, click.Group) and typed in root.command.list_commands(root):
        return did_you_mean(typed, names) or f"did you mean '{root.command_path} {typed}'?"
    return did_you_mean(typed, [*names, "help", *(flag for option in group.params for flag in option.opts)])
