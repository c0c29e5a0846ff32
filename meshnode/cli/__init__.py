"""The command line, with one package per command group. `main` is the entry point.

Exit codes: 0 success, 1 failure (one `error: …` line on stderr), 2 usage error, 130 interrupted. For a fast start, it
uses click and the standard library's HTTP client, and imports commands lazily: `meshnode members` takes about 0.1 s,
and typer or httpx would each add as much.
"""

from __future__ import annotations

import io
import os
import sys
from typing import NoReturn

from meshnode import _unsupported_platform


def main() -> None:
    """Run the command line with this process' arguments, and exit."""
    if (problem := _unsupported_platform()) is not None:  # first: the modules below need POSIX
        sys.exit(f"error: {problem}")

    from meshnode.cli.common.hints import set_mesh_flags
    from meshnode.core.host.safe_stdout import open_standard_streams
    from meshnode.errors import ConfigError, MeshError, NoLeader

    open_standard_streams()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # Escape lone surrogates and characters outside the locale's encoding, as tracebacks do.
            stream.reconfigure(errors="backslashreplace")
    try:
        code = _run()
    except ConfigError as error:
        _fail(str(error), 2)
    except NoLeader as error:
        from meshnode.core.host.setup_advice import restart_dead_nodes

        _fail("; ".join(filter(None, (str(error), restart_dead_nodes()))), 1)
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
        from meshnode.cli.common.usage_errors import describe_usage_error

        _fail(describe_usage_error(error), 2)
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


def _fail(message: str, code: int) -> NoReturn:
    from meshnode.cli.common.hints import with_mesh_flags
    from meshnode.core.text.redaction import hide_in_text
    from meshnode.core.text.terminal_escaping import visible

    sys.stderr.write(f"error: {visible(' '.join(hide_in_text(with_mesh_flags(message)).split()))}\n")
    sys.exit(code)
