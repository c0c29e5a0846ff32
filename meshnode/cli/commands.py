"""The table of commands, each imported on demand."""

from __future__ import annotations

from importlib import import_module

import click

#: name: "module:attribute" in this package, in the order of the help.
COMMANDS = {
    "init": "init:init",
    "start": "start:start",
    "leave": "call:leave",
    "reload": "reload:reload",
    "app": "app:app",
    "cluster": "cluster:cluster",
    "members": "status:members",
    "status": "status:status",
    "health": "status:health",
    "doctor": "doctor:doctor",
    "page": "dashboard:page",
    "top": "top:top",
    "tap": "tap:tap",
    "advice": "advice:advice",
    "submit": "jobs:submit",
    "logs": "jobs:logs",
    "programs": "status:programs",
    "ecosystems": "ecosystems:ecosystems",
    "eval": "evaluate:evaluate",
    "run": "map_run:run",
    "runs": "runs:runs",
    "optimize": "optimize:optimize",
    "demos": "demos:demos",
    "promote": "promote:promote",
    "models": "models:models",
    "ask": "ask:ask",
    "spend": "limits:spend",
    "lm": "lm:lm",
    "vars": "vars:variables",
    "call": "call:call",
    "tools": "status:tools",
    "event": "gossip:event",
    "query": "gossip:query",
    "keygen": "keys:keygen",
    "keys": "keys:keys",
    "ca": "ca:ca",
    "config": "config:config",
    "backup": "backup:backup",
    "restore": "backup:restore",
    "raft": "raft:raft",
    "wal": "wal:wal",
}

#: Help headings, keyed by the first command under each.
HEADINGS = {
    "init": "Start and stop",
    "members": "Inspect the mesh",
    "submit": "Run scripts and programs",
    "models": "Use models",
    "vars": "Share variables and call handlers",
    "keygen": "Set up and repair",
}


class LazyGroup(click.Group):
    """A group that imports its commands lazily."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the command names in help order."""
        del ctx
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a command, or None if it is unknown."""
        del ctx
        if cmd_name not in COMMANDS:
            return None
        module, _, attribute = COMMANDS[cmd_name].partition(":")
        command: click.Command = getattr(import_module(f"meshnode.cli.{module}"), attribute)
        return command

    def commands_by_name(self) -> dict[str, click.Command]:
        """Import and return all commands."""
        context = click.Context(self)
        return {name: command for name in COMMANDS if (command := self.get_command(context, name)) is not None}

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands under their headings, with their short help."""
        del ctx
        width = max(map(len, COMMANDS))
        room = formatter.width - 6 - width
        sections: list[tuple[str, list[tuple[str, str]]]] = []
        for name, command in self.commands_by_name().items():
            if name in HEADINGS:
                sections.append((HEADINGS[name], []))
            sections[-1][1].append((name.ljust(width), command.get_short_help_str(room)))
        for heading, rows in sections:
            with formatter.section(heading):
                formatter.write_dl(rows)


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="meshnode")
def cli() -> None:
    """A peer-to-peer mesh that runs, evaluates and improves LM programs."""
