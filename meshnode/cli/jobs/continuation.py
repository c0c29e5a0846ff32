"""Builds the command line that continues an `exec` or a `submit --here`."""

from __future__ import annotations

import shlex

import click

from meshnode.core.budget_advice import budget_argument
from meshnode.core.text.redaction import HIDDEN, hide_in_arguments
from meshnode.errors import BudgetUsedUp, MeshError

_TYPED = "meshnode.typed"


class RepeatableCommand(click.Command):
    """Remembers its arguments as they were typed, for `command_line`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse as usual."""
        values, _, given = self.make_parser(ctx).parse_args(list(args))
        ctx.meta[_TYPED] = {one.name: values[str(one.name)] for one in given}
        return super().parse_args(ctx, args)


def command_line(**changes: str | bool) -> str:
    """Return the present command line without its secrets. changes: other values for options, by parameter name."""
    context = click.get_current_context()
    values = context.meta[_TYPED] | changes
    flags: list[str] = []
    words: list[str] = []
    for option in context.command.params:
        if not isinstance(option, click.Option):
            words += values[option.name]
        elif option.secondary_opts and values.get(option.name) is False:
            flags.append(option.secondary_opts[0])
        elif option.name in values:
            given = values[option.name] if option.multiple else [values[option.name]]
            for value in given:
                flags += option.opts[:1] if option.is_flag else [option.opts[0], *hide_in_arguments([value])]
    return shlex.join(["meshnode", str(context.command.name), *flags, "--", *hide_in_arguments(words)])


def continuation(
    run: str, error: MeshError | None, *, has_responses: bool = True, needs_option: bool = False
) -> tuple[str, str]:
    """Return an introduction, and the command line that continues a run which this error has stopped."""
    changes = {"reuse": run} if has_responses else {}
    how = "" if click.get_current_context().params["budget_usd"] is None else " with the same budget for new requests"
    if isinstance(error, BudgetUsedUp) and error.advised_budget_usd:
        changes["budget_usd"] = budget_argument(error.advised_budget_usd)
        how = " with a larger budget for new requests"
    elif isinstance(error, BudgetUsedUp):
        how = " once that budget has room"
    elif needs_option:
        how = " once you add the option that the error names"
    action = "replays its responses for free, and continues" if has_responses else "starts it again"
    line = command_line(**changes)
    note = f" (put your secret in place of {HIDDEN})" if HIDDEN in line else ""
    return f"this {action}{how}{note}", line
