"""The `vars` commands, which read, change and watch the mesh's shared variables."""

from __future__ import annotations

import functools
import json
import sys
from collections.abc import Callable
from datetime import datetime
from typing import Any
from urllib.parse import quote

import click

from meshnode.cli.common.options import DashValueCommand, json_option, pairs_of
from meshnode.cli.common.output import (
    CELL,
    brief,
    print_json,
    print_line,
    print_status,
    print_table,
    print_value,
    print_waiting,
)
from meshnode.cli.connection import http_client
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.http_client import post
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.connection.reconnection import across_restarts
from meshnode.cli.variables.watch import ResumingCurrentWatch, ResumingWatch
from meshnode.core.text.parse_values import parse_typed_list
from meshnode.errors import ConfigError, InvalidInput, Unreachable

consistency_option = click.option(
    "--consistency",
    type=click.Choice(["cached", "stale", "lease", "linearizable"]),
    default="cached",
    help="Read consistency [cached]. linearizable reflects every acknowledged write.",
)
metadata_option = click.option(
    "--metadata", "metadata", metavar="K=V", multiple=True, help="Metadata to store with the change; repeatable."
)


def target_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add `mesh_options`. A temporary client must use its mesh's state backend, or it would see other variables."""

    @functools.wraps(command)
    def checked(*, node: MeshConnection, **others: Any) -> None:
        if node.is_temporary:
            backend = http_client.get(node.any_node(), "/health")["components"].get("variables", {})
            if backend.get("elsewhere"):
                raise ConfigError(
                    f"the variables of {', '.join(backend['elsewhere'])} are not stored in {backend['home']}; "
                    "set MESHNODE_VARIABLES_URL to the mesh's backend, or use --node"
                )
        command(node=node, **others)

    return mesh_options(checked)


@click.group("vars")
def variables() -> None:
    """Read, change and watch shared variables."""


@variables.command("list")
@target_options
@json_option
def list_(node: MeshConnection, as_json: bool) -> None:
    """List all variables."""
    known = http_client.get(node, "/variables")
    if as_json:
        print_json(known)
        return
    if not known:
        print_status("there are no variables yet; register one: meshnode vars register NAME TYPE INITIAL")
        return
    holder_column = ["holder"] if any(each.get("holder") for each in known) else []
    rows = [
        (
            each["name"],
            each["type"],
            brief(_shown(each["value"])),
            brief(_rule(each)),
            each["version"],
            *([each["holder"] or ""] if holder_column else []),
            brief(each["description"]),
        )
        for each in known
    ]
    print_table(["name", "type", "value", "rule", "#version", *holder_column, "description"], rows)


@variables.command()
@click.argument("name")
@consistency_option
@target_options
@json_option
def get(name: str, consistency: str, node: MeshConnection, as_json: bool) -> None:
    """Print a variable's value."""
    found = http_client.get(node, f"/variables/{_quoted(name)}?consistency={consistency}")
    if as_json:
        print_json(found)
    else:
        print_value(_shown(found["value"]))


@variables.command("set", cls=DashValueCommand)
@click.argument("name")
@click.argument("value")
@metadata_option
@target_options
@json_option
def set_(name: str, value: str, metadata: tuple[str, ...], node: MeshConnection, as_json: bool) -> None:
    """Change a variable's value."""
    done = _post(node, name, {"op": "set", "value": value, "metadata": _metadata(metadata)})
    if as_json:
        print_json(done)
    else:
        print_status(f"{name} is {brief(_shown(done['value']), CELL)} (version {done['version']})")


@variables.command(cls=DashValueCommand)
@click.argument("name")
@click.argument("expected")
@click.argument("value")
@metadata_option
@target_options
@json_option
def cas(name: str, expected: str, value: str, metadata: tuple[str, ...], node: MeshConnection, as_json: bool) -> None:
    """Change a value only if it is EXPECTED.

    Exit 1 if it is not.
    """
    body = {
        "op": "cas",
        "expected": expected,
        "value": value,
        "metadata": _metadata(metadata),
    }
    done = _post(node, name, body)
    if as_json:
        print_json(done)
    elif done["swapped"]:
        print_status(f"{name} is {brief(value.strip(), CELL)}")
    else:
        print_status(f"{name} was not {brief(expected, CELL)}; nothing was changed")
    if not done["swapped"]:
        sys.exit(1)


@variables.command()
@click.argument("name", required=False)
@click.option("--current", is_flag=True, help="Begin with the current value, and catch up after a gap.")
@click.option("--after", metavar="VERSION", type=click.IntRange(0), help="Begin with the changes after this version.")
@target_options
@json_option
def watch(name: str | None, current: bool, after: int | None, node: MeshConnection, as_json: bool) -> None:
    """Print every change of a variable, in order.

    Press Ctrl-C to stop. With --json, each line is one JSON value. After a gap, the next change lists the missing
    versions. The watch outlasts a restart of its node. After a minute without it, exit 1 and name the version to
    resume after. With --current, omit NAME to watch all variables.
    """
    changes: ResumingWatch | ResumingCurrentWatch
    if current and after is not None:
        raise click.UsageError("give either --current or --after")
    if current:
        changes = ResumingCurrentWatch(name)
    elif name is None:
        raise click.UsageError("give a NAME, or --current to watch all variables")
    else:
        changes = ResumingWatch(node, name, after)
    print_waiting(f"changes of {name or 'all variables'}")
    try:
        for change in across_restarts(node, changes.read):
            if as_json:
                print_json(change, on_one_line=True)
            else:
                print_line(_line(change))
    except Unreachable as error:
        if not isinstance(changes, ResumingWatch):
            raise
        raise Unreachable(f"{str(error).rstrip('?')}; resume on any node with --after {changes.after}") from None


@variables.command()
@click.argument("name")
@target_options
@json_option
def history(name: str, node: MeshConnection, as_json: bool) -> None:
    """Print the last changes of a variable, oldest first."""
    changes = http_client.get(node, f"/variables/{_quoted(name)}/history")
    if as_json:
        print_json(changes)
        return
    rows = [
        (c["version"], c["what"], brief(_shown(c["value"])), c["writer"], _time(c), brief(_joined(c))) for c in changes
    ]
    print_table(["#version", "change", "value", "by", "at", "metadata"], rows)


@variables.command(cls=DashValueCommand)
@click.argument("name")
@click.argument(
    "kind", metavar="TYPE", type=click.Choice(["float", "int", "bool", "str", "dict", "list", "choice", "module"])
)
@click.argument("initial")
@click.option("--ge", type=float, help="The smallest value allowed.")
@click.option("--le", type=float, help="The largest value allowed.")
@click.option("--choices", metavar="A,B,…", help="The allowed values. Use a JSON list if one contains a comma.")
@click.option("--description", default="", help="A description of the variable.")
@target_options
@json_option
def register(
    name: str,
    kind: str,
    initial: str,
    ge: float | None,
    le: float | None,
    choices: str | None,
    description: str,
    node: MeshConnection,
    as_json: bool,
) -> None:
    """Declare a variable for the whole mesh.

    Write a dict or list as JSON. Repeating an identical declaration has no effect.
    """
    body = {
        "op": "register",
        "kind": kind,
        "value": initial,
        "ge": ge,
        "le": le,
        "choices": parse_typed_list(choices, "choice") if choices else [],
        "description": description,
    }
    done = _post(node, name, body)
    if as_json:
        print_json(done)
    else:
        print_status(f"{name} is registered")


@variables.command()
@click.argument("name")
@target_options
@json_option
def unregister(name: str, node: MeshConnection, as_json: bool) -> None:
    """Remove a variable and its history.

    If an app declares it, the next node that starts with that app registers it again, with its initial value.
    If a session holds it, that session ends.
    """
    # The API ignores an unknown name, but on the command line it is probably a typo.
    known = http_client.get(node, f"/variables/{_quoted(name)}?consistency=linearizable")
    if not known["version"]:
        raise InvalidInput(f"variable {name!r} is declared by the app and not registered; there is nothing to remove")
    done = _post(node, name, {"op": "unregister"})
    ended = f", which ends the session of {known['holder']}" if "holder" in known else ""
    if as_json:
        print_json(done)
    else:
        print_status(f"{name} is removed{ended}")


@variables.command()
@click.option(
    "--to", "target", metavar="URL", help="The target backend: redis://HOST:6379/0, or a file containing the URL."
)
@click.option("--from", "source", metavar="URL", help="The source backend.")
@mesh_options
@json_option
def copy(target: str | None, source: str | None, node: MeshConnection, as_json: bool) -> None:
    """Copy all variables between state backends.

    The omitted side defaults to the node's backend. Declarations and values are copied; histories, versions and session
    variables are not. Exit 1 if the target rejects a variable.
    """
    from meshnode.cli.variables.copy import at_node, at_url, copy

    if target is None and source is None:
        raise click.UsageError("specify the other backend: --to redis://HOST:6379/0, or --from")
    found = copy(
        at_node(node) if source is None else at_url(source, "--from"),
        at_node(node) if target is None else at_url(target, "--to"),
    )
    if as_json:
        print_json([one._asdict() for one in found])
    elif found:
        rows = [(one.name, brief(_shown(one.value)), one.result, one.why) for one in found]
        print_table(["name", "value", "", "why"], rows)
    else:
        print_status("there are no variables to copy")
    if any(one.result == "refused" for one in found):
        sys.exit(1)


def _post(node: MeshConnection, name: str, body: dict[str, Any]) -> Any:
    return post(node, f"/variables/{_quoted(name)}", body, timeout_s=20.0)


def _quoted(name: str) -> str:
    return quote(name, safe="")


def _shown(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _rule(variable: dict[str, Any]) -> str:
    parts = [f">= {variable['ge']}"] if variable["ge"] is not None else []
    parts += [f"<= {variable['le']}"] if variable["le"] is not None else []
    return ", ".join(parts + ([" | ".join(variable["choices"])] if variable["choices"] else []))


def _metadata(pairs: tuple[str, ...]) -> dict[str, str]:
    return pairs_of(pairs, "--metadata", "reason=tuning")


def _line(change: dict[str, Any]) -> str:
    value = _shown(change["value"])
    if sys.stdout.isatty():  # scripts read these lines, too
        value = brief(value)
    what = f"{change['version']}  {change['name']}  {change['what']}  {value}"
    line = f"{what}  {_joined(change)}".rstrip()
    if not change.get("missed"):
        return line
    first, last = change["missed"]
    if last >= change["version"]:
        return f"{line}  (catching up on versions {first} to {last})"
    return f"{line}  (missed earlier changes, versions {first} to {last})"


def _joined(change: dict[str, Any]) -> str:
    return " ".join(f"{key}={value}" for key, value in change["metadata"].items())


def _time(change: dict[str, Any]) -> str:
    if not change["wall_ms"]:
        return ""
    return datetime.fromtimestamp(change["wall_ms"] / 1000).astimezone().isoformat(" ", "seconds")
