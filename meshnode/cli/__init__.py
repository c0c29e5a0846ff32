"""The command line, with one package per command group. `main` is the entry point.

Exit codes: 0 success, 1 failure (one `error: …` line on stderr), 2 usage error, 130 interrupted. For a fast start, it
uses click and the standard library's HTTP client, and imports commands lazily: `meshnode members` takes about 0.1 s,
and typer or httpx would each add as much.
"""

from __future__ import annotations

import io
import os
import sys
from typing import TYPE_CHECKING, NoReturn

from meshnode import _unsupported_platform

if TYPE_CHECKING:
    import click


def main() -> None:
    """Run the command line with this process' arguments, and exit."""
    if (problem := _unsupported_platform()) is not None:  # first: the modules below need POSIX
        sys.exit(f"error: {problem}")

    from meshnode.cli.common.hints import set_mesh_flags
    from meshnode.core.host.safe_stdout import open_standard_streams
    from meshnode.errors import ConfigError, MeshError

    open_standard_streams()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # Escape lone surrogates and characters outside the locale's encoding, as tracebacks do.
            stream.reconfigure(errors="backslashreplace")
    try:
        code = _run()
    except ConfigError as error:
        _fail(str(error), 2)
    except MeshError as error:
        _fail(str(error), 1)
    except KeyboardInterrupt:
        sys.exit(_interrupted())
    except BrokenPipeError:
        from meshnode.cli.common.output import result_stream

        # The reader closed the pipe. Redirect stdout, or the final flush would raise again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), result_stream().fileno())
        sys.exit(1)
    finally:
        set_mesh_flags(())  # a program may call this function again
    sys.exit(code)


def _run() -> int:
    """Run the command named by the arguments and return its exit code."""
    import click

    from meshnode.cli.commands import cli
    from meshnode.cli.common.hints import set_mesh_flags

    try:
        code = cli.main(prog_name="meshnode", standalone_mode=False, obj=set_mesh_flags)
    except click.exceptions.NoArgsIsHelpError as error:
        error.show()
        return 2
    except click.UsageError as error:
        suggestion = _suggest_command(error)
        message = error.message if suggestion else error.format_message()  # newer click versions append a suggestion
        hint = f"{'' if suggestion else ';'} see `{error.ctx.command_path} --help`" if error.ctx else ""
        _fail(f"{message.rstrip('.')}{suggestion}{hint}", 2)
    except click.ClickException as error:
        _fail(error.format_message(), 1)
    except click.Abort:
        return _interrupted()
    # Outside standalone mode, click returns the code passed to `ctx.exit`, or the command's return value.
    return code if isinstance(code, int) else 0


def _interrupted() -> int:
    """Return the exit code for Ctrl-C. Call it while the exception still keeps the interrupted objects alive."""
    # Ctrl-C can stop any constructor halfway. Python would print a traceback when that object's finalizer fails.
    sys.unraisablehook = lambda _: None
    return 130


def _suggest_command(error: click.UsageError) -> str:
    """Return a suggestion for a mistyped command, or an empty string."""
    import click

    from meshnode.core.text.suggestions import did_you_mean

    group = error.ctx.command if error.ctx is not None else None
    if error.ctx is None or not isinstance(group, click.Group) or "No such command" not in error.message:
        return ""
    typed = error.message.split("'")[1]
    names = group.list_commands(error.ctx)
    # The right subcommand is likelier than a similar command. Most of them are those of `runs`.
    for name in sorted(names, key=lambda name: name != "runs"):
        inner = group.get_command(error.ctx, name)
        if isinstance(inner, click.Group) and typed in inner.list_commands(error.ctx):
            return f"; did you mean '{error.ctx.command_path} {name} {typed}'?"
    hint = did_you_mean(typed, names)
    return f"; {hint}" if hint else ""


def _fail(message: str, code: int) -> NoReturn:
    from meshnode.cli.common.hints import with_mesh_flags
    from meshnode.core.text.redaction import hide_in_text
    from meshnode.core.text.terminal_escaping import visible

    sys.stderr.write(f"error: {visible(' '.join(hide_in_text(with_mesh_flags(message)).split()))}\n")
    sys.exit(code)
