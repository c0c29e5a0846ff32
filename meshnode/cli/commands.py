"""The table of commands, each imported on demand."""

from __future__ import annotations

from importlib import import_module

import click

#: name: "module:attribute" in this package, in the order of the help.
COMMANDS = {
    "init": "apps.init:init",
    "start": "node.start:start",
    "leave": "apps.call:leave",
    "reload": "apps.reload:reload",
    "app": "apps.deploy:app",
    "cluster": "cluster.commands:cluster",
    "members": "monitoring.status:members",
    "status": "monitoring.status:status",
    "health": "monitoring.status:health",
    "doctor": "doctor.command:doctor",
    "page": "monitoring.dashboard:page",
    "top": "monitoring.top:top",
    "tap": "monitoring.tap:tap",
    "advice": "monitoring.advice:advice",
    "submit": "jobs.commands:submit",
    "logs": "jobs.commands:logs",
    "programs": "monitoring.status:programs",
    "ecosystems": "apps.ecosystems:ecosystems",
    "eval": "evaluate.command:evaluate",
    "run": "evaluate.map_run:run",
    "runs": "runs.commands:runs",
    "optimize": "optimize.command:optimize",
    "demos": "optimize.demos:demos",
    "promote": "optimize.promote:promote",
    "models": "models.commands:models",
    "ask": "models.ask:ask",
    "spend": "models.limits:spend",
    "lm": "models.lm:lm",
    "vars": "variables.commands:variables",
    "call": "apps.call:call",
    "tools": "monitoring.status:tools",
    "event": "apps.gossip:event",
    "query": "apps.gossip:query",
    "keygen": "admin.keys:keygen",
    "keys": "admin.keys:keys",
    "ca": "admin.ca:ca",
    "config": "node.config:config",
    "backup": "admin.backup:backup",
    "restore": "admin.backup:restore",
    "raft": "admin.raft:raft",
    "wal": "admin.wal:wal",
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
