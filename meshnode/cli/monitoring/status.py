"""The `members`, `status`, `health`, `programs` and `tools` commands."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote

import click

from meshnode.cli.common.options import json_option
from meshnode.cli.common.output import print_json, print_pairs, print_status, print_table
from meshnode.cli.connection.flags import host_option, mesh_options
from meshnode.cli.connection.http_client import get
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.channel_drops import lost_messages
from meshnode.core.host.setup_advice import start_with
from meshnode.core.text.counts import counted
from meshnode.errors import MeshError
from meshnode.recovery import Reason

_on = host_option("The node, by name or id [the local node, or the seed].")
#: Fields of a status that appear only if they are set. A node without a log has no term or commit index.
_OPTIONAL = ("term", "commit_index", "learners", "leader_unreachable", "log", "errors", "evaluated")


@click.command()
@click.option("--releases", is_flag=True, help="Show each node's release and the version of its app.")
@mesh_options
@json_option
def members(releases: bool, node: MeshConnection, as_json: bool) -> None:
    """List the nodes of the mesh, as one node sees them."""
    found = get(node, "/members?releases" if releases else "/members?jobs")
    if as_json:
        print_json(found)
        return
    all_members, found = found, [one for one in found if not is_past_client(one)]
    if past := len(all_members) - len(found):
        print_status(f"omitted {counted(past, 'departed client')}; --json lists all members")
    if releases:
        rows = ((one["name"], one["state"], one["release"], one["format"], one["app"]) for one in found)
        print_table(("name", "state", "release", "#format", "app"), rows)
        return
    names = {one["node_id"]: one["name"] for one in all_members}
    columns = ("name", "state", "address", "#round trip", "#busy", "#jobs", "role", "tags", "node id")
    print_table(
        columns,
        (
            (
                one["name"],
                one["state"],
                f"via {names.get(one['relay'], 'no relay')}" if one.get("outbound_only") else one["address"],
                _milliseconds(None if one["state"] in ("left", "dead") else one.get("round_trip_s")),
                load(one),
                job_load(one),
                one["role"],
                _tags(one["tags"]),
                one["node_id"][:12],
            )
            for one in found
        ),
        spare=("node id", "role", "#round trip"),
    )


@click.command()
@_on
@mesh_options
@json_option
def status(host: str | None, node: MeshConnection, as_json: bool) -> None:
    """Show the leader, the voters and each channel's traffic.

    This is one node's view. A steady host is one that is expected to stay up, unlike a laptop. `outdated` lists the
    voters with an earlier release, and `links` counts connections, which open on first use. --json adds the counters of
    the log, and every reason for a dropped message.
    """
    found = _report_of(node, host, "status")
    if as_json:
        print_json(found)
        return
    names = {one["node_id"]: one["name"] for one in (*get(node, "/members"), *found.get("votes", ()))}
    print_pairs({name: _named(name, value, names) for name, value in _overview(found).items()})
    if votes := found.get("votes"):
        print_table(
            ("node", "votes", "reason"),
            ((one["name"], "yes" if one["votes"] else "no", one["reason"]) for one in votes),
        )
    channels = {name: one | {"dropped": lost_messages(one)} for name, one in (found.get("channels") or {}).items()}
    columns = ("sent", "received", "in_flight", "queued", "dropped", "links")
    print_table(
        ("channel", *(f"#{name.replace('_', ' ')}" for name in columns)),
        ((name, *(counts.get(column) or 0 for column in columns)) for name, counts in channels.items()),
    )


@click.command()
@_on
@mesh_options
@json_option
def health(host: str | None, node: MeshConnection, as_json: bool) -> None:
    """Show the health of a node's components.

    Exit 1 if any is unhealthy.
    """
    if host is None and node.follows_variable and node.is_temporary:  # a container's check must not pass for its seed
        raise MeshError(
            "no node of this mesh is running here; start one, or check another with --on HOST",
            reason=Reason.NO_LOCAL_NODE,
        )
    found = _report_of(node, host, "health")
    if as_json:
        print_json(found)
    else:
        print_status(f"{found['status']}")
        rows = ((name, part.get("status"), details(part)) for name, part in found["components"].items())
        print_table(("component", "status", "details"), rows)
    if found["status"] != "ok":
        click.get_current_context().exit(1)


@click.command()
@mesh_options
@json_option
def programs(node: MeshConnection, as_json: bool) -> None:
    """List the programs of the mesh, and their nodes."""
    found = get(node, "/programs")
    if as_json:
        print_json(found)
    elif found:
        print_table(("program", "nodes"), ((one["name"], ", ".join(one["nodes"]) or "none") for one in found))
        for one in found:
            for name, why in one.get("unable", {}).items():
                print_status(f"{one['name']} can't be built on {name}: {why}")
            if versions := one.get("versions"):
                formatted = "; ".join(f"{version} on {', '.join(nodes)}" for version, nodes in versions.items())
                print_status(f"{one['name']} comes from {len(versions)} versions of the app: {formatted}")
    else:
        print_status(f"no node has a program; {start_with('--app MODULE:ATTR', 'one')}")


@click.command()
@_on
@mesh_options
@json_option
def tools(host: str | None, node: MeshConnection, as_json: bool) -> None:
    """List a node's tools, and their arguments."""
    found = _report_of(node, host, "tools")
    if as_json:
        print_json(found)
    elif found:
        rows = ((one["name"], _arguments(one["parameters"]), one["description"]) for one in found)
        print_table(("tool", "arguments", "what it does"), rows)
    else:
        print_status("this node has no tools; declare one with @app.tool")


def _report_of(node: MeshConnection, host: str | None, report: str) -> Any:
    """Return one node's status, health or tools, through another node if necessary."""
    if host is None and node.has_several_nodes:
        target = node.any_node()
        print_status(f"showing {target.name}, one of several nodes on this machine; choose another with --node NAME")
    else:
        target, host = node.route_to(host)
    return get(target, f"/{report}" if host is None else f"/members/{quote(host, safe='', errors='replace')}/{report}")


def _overview(status: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a status that a person needs, without those that have nothing to report."""
    log, security = status.get("log") or {}, status.get("security") or {}
    shown = {name: value for name, value in status.items() if name not in ("channels", "votes")}
    shown["log"] = log.get("failed") and f"cannot be written: {log['failed']}"
    if not status.get("leader") and (status.get("failure_tolerance") or 0) > 0:  # gossip notices a cut later
        shown["failure_tolerance"] = "unknown"
        shown["durability"] = "unknown while this node has no leader"
    if not status.get("leader") and status.get("voters_down") == []:
        shown["voters_down"] = None
    if security.get("encrypted"):
        revoked = f"; revoked: {', '.join(security['revoked'])}" if security.get("revoked") else ""
        certificates = " and node certificates" if security.get("certificates") else ""
        shown["security"] = f"encrypted, with mesh key {', '.join(security.get('keys', ()))}{certificates}{revoked}"
    else:
        shown["security"] = "not encrypted"
    return {name: value for name, value in shown.items() if _plain(value) or name not in _OPTIONAL}


def _named(key: str, value: Any, names: dict[str, str]) -> object:
    """Format a status value, adding names to node ids."""
    if key == "format":
        return f"{value} (the version of the shared state's format)"
    if key == "errors":
        return f"{_plain(value)} (responses to peers since this node started)"
    if key == "name_conflicts":
        return ". ".join(value.values())
    if key == "voters_down":
        return "unknown" if value is None else ", ".join(value) or "none"
    if key not in ("leader", "voters", "learners", "outdated"):
        return _plain(value)
    if not value:
        return "none"
    ids = value if isinstance(value, list) else [value]
    return ", ".join(f"{names.get(one, 'unknown')} ({one[:12]})" for one in ids)


def _arguments(schema: dict[str, Any]) -> str:
    """Format a tool's parameters, for example "word: string, limit: integer = 3"."""
    needed = schema.get("required", [])
    formatted = []
    for name, about in schema.get("properties", {}).items():
        kind = about.get("type") or ("one of " + "|".join(map(str, about["enum"])) if "enum" in about else "any")
        formatted.append(f"{name}: {kind}" + ("" if name in needed else f" = {about.get('default')!r}"))
    return ", ".join(formatted)


def details(component: dict[str, Any]) -> str:
    """Format a component's scalar fields. Nested and zero values appear only with --json."""
    shown = ((key, value) for key, value in component.items() if key != "status" and not isinstance(value, dict | list))
    return ", ".join(f"{key}={_plain(value)}" for key, value in shown if value)


def _milliseconds(seconds: float | None) -> str:
    return "-" if seconds is None else f"{1000 * seconds:.1f} ms"


def is_past_client(member: dict[str, Any]) -> bool:
    """Return whether a member is a departed client, such as a finished script or command."""
    return member.get("role") == "client" and member["state"] in ("left", "dead")


def load(member: dict[str, Any]) -> str:
    """Format running tasks over capacity, as "2/8". The count is capped because it may include a queued task."""
    if not member.get("slots") or member["state"] in ("left", "dead"):
        return "-"
    return f"{min(member.get('busy', 0), member['slots'])}/{member['slots']}"


def job_load(report: dict[str, Any]) -> str:
    """Format a host's taken and total job slots, as "1/4"."""
    return f"{report['jobs']}/{report['job_slots']}" if report.get("job_slots") else "-"


def _tags(tags: dict[str, str]) -> str:
    return " ".join(f"{key}={value}" for key, value in sorted(tags.items()))


def _plain(value: Any) -> object:
    """Format a value for display, without brackets or empty items."""
    match value:
        case list():
            return ", ".join(map(str, value)) or None
        case dict():
            shown = ((name, one) for name, one in value.items() if one and not isinstance(one, dict))
            return ", ".join(f"{name} {_plain(one)}" for name, one in shown) or None
        case float():
            return f"{value:.3g}"
    return value
