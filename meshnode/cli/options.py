"""Options that several commands share."""

from __future__ import annotations

import re
from collections.abc import Iterable

import click

_OPTION = re.compile(r"--?[a-z][\w-]*(=.*)?", re.IGNORECASE | re.DOTALL)

node_option = click.option(
    "--node",
    metavar="NAME|HOST:HTTPPORT",
    help="The node to contact. Needed only for a remote node, or to choose among local ones.",
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON value on stdout.")


class DashValueCommand(click.Command):
    """A command whose arguments may start with a dash, such as -1 or "- be brief". Only `-word` is an option.

    A value that looks like an option must follow `--`, as usual.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Move positional values after `--`, so that click takes them literally."""
        options = [one for one in self.get_params(ctx) if isinstance(one, click.Option)]
        with_value = {flag for one in options if not one.is_flag for flag in one.opts}
        given: list[str] = []
        values: list[str] = []
        words = iter(args)
        for word in words:
            if word == "--":
                values += words
            elif not _OPTION.fullmatch(word):
                values.append(word)
            else:
                given.append(word)
                if word in with_value:
                    value = next(words, None)
                    if value is None:
                        return super().parse_args(ctx, given)  # click reports the missing value
                    given.append(value)
        return super().parse_args(ctx, [*given, "--", *values])


def pairs_of(texts: Iterable[str], flag: str, example: str) -> dict[str, str]:
    """Parse the K=V values of a repeatable flag. Raises BadParameter with the flag and an example."""
    found = {}
    for text in texts:
        key, equals, value = text.partition("=")
        if not equals or not key.strip():
            raise click.BadParameter(f"{text!r} is not K=V; for example: {example}", param_hint=flag)
        found[key.strip()] = value
    return found
