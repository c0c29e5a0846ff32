"""advice: what the mesh's controllers would do or have done, and why; taking it back, and how far they may go."""

from __future__ import annotations

import time
from datetime import datetime
from math import isfinite
from typing import Any

import click

from meshnode.cli.http_client import get, post
from meshnode.cli.options import json_option, node_option
from meshnode.cli.output import print_json, print_line, print_table, say, say_that_it_waits

WATCH_S = 2.0
SHOWN = 20
_STATES = {"advised": "advised", "measured": "done, being measured", "kept": "done", "undone": "undone", "past": "past"}


@click.group(invoke_without_command=True)
@click.option("--all", "everything", is_flag=True, help="Older decisions, too, and advice that is past.")
@click.option("--watch", is_flag=True, help="Print each decision as it is made, until Ctrl-C.")
@node_option
@json_option
@click.pass_context
def advice(ctx: click.Context, everything: bool, watch: bool, node: str | None, as_json: bool) -> None:
    """Tell what controllers advise or have done, and why."""
    from meshnode.core.host.node_registry import find_any

    if ctx.invoked_subcommand is not None:
        return
    asked = find_any(node)
    found = get(asked, "/advice")
    if watch:
        _watch(node, found, as_json)
    if as_json:
        print_json(found)
        return
    trouble = get(asked, "/health")["components"].get("consensus", {}).get("problem")
    if trouble:
        say(trouble)
    knobs = [(one["node"], knob) for one in found for knob in one["knobs"]]
    if not knobs:
        say("there is nothing to turn: no node has workers, models or a cache")
        return
    columns = ("node", "what", "#value", "#configured", "#bounds", "mode", "note")
    print_table(columns, [(node, *_knob(knob)) for node, knob in knobs])
    decisions = _decisions(found)
    shown = decisions if everything else [one for one in decisions if one["state"] != "past"][:SHOWN]
    if shown:
        print_table(("decision", "at", "what", "change", "state", "why", "effect"), map(_row, shown))
    elif not trouble:
        say("no advice: all is well as it is")


@advice.command()
@click.argument("decision")
@node_option
@json_option
@click.pass_context
def undo(ctx: click.Context, decision: str, node: str | None, as_json: bool) -> None:
    """Take DECISION back, or put advice aside.

    It is not made again for an hour.
    """
    done = _post(ctx, node, {"undo": decision}, as_json)
    if done is not None:
        _tell(f"{done['knob']} is {_value(done, 'before')} again; {_value(done, 'after')} is not tried for an hour")


@advice.command()
@click.argument("decision")
@node_option
@json_option
@click.pass_context
def take(ctx: click.Context, decision: str, node: str | None, as_json: bool) -> None:
    """Do what DECISION advises."""
    done = _post(ctx, node, {"take": decision}, as_json)
    if done is not None:
        _tell(f"{done['knob']} is {_value(done, 'after')} now, was {_value(done, 'before')}; its effect is measured")


@advice.command("set")
@click.argument("kind", metavar="workers|models|cache|limits")
@click.argument("mode", required=False, metavar="[off|advise|act]")
@click.option("--min", "least", metavar="N", help="The lowest value to be set; for the cache a size, as 64MiB.")
@click.option("--max", "most", metavar="N", help="The highest.")
@click.option("--only", metavar="NODE", help="On this node; otherwise on all.")
@node_option
@json_option
@click.pass_context
def set_(
    ctx: click.Context,
    kind: str,
    mode: str | None,
    least: str | None,
    most: str | None,
    only: str | None,
    node: str | None,
    as_json: bool,
) -> None:
    """Say how far a kind of controller may go.

    This holds until the nodes end. To keep it, write it into their configuration.
    """
    if all(one is None for one in (mode, least, most)):
        raise click.UsageError("say how far it may go: off, advise or act, or --min and --max")
    given = {"mode": mode, "min": _number(least), "max": _number(most), "node": only}
    done = _post(
        ctx, node, {"allow": kind, **{name: value for name, value in given.items() if value is not None}}, as_json
    )
    if done is not None:
        _tell(f"set on {', '.join(done['nodes'])}")


def _post(ctx: click.Context, node: str | None, body: dict[str, Any], as_json: bool) -> Any:
    """What the node answers; None once it was printed as JSON."""
    named = node or (ctx.parent.params["node"] if ctx.parent is not None else None)
    done = post(named, "/advice", body)
    if as_json:
        print_json(done)
        return None
    return done


def _tell(line: str) -> None:
    say(line)


def _number(text: str | None) -> float | str | None:
    """A number as such; what is none the node will judge."""
    try:
        number = None if text is None else float(text)
    except ValueError:
        return text
    return number if number is None or isfinite(number) else text


def _watch(node: str | None, found: list[dict[str, Any]], as_json: bool) -> None:
    say_that_it_waits("decisions")
    told = {(one["id"], one["state"]) for one in _decisions(found)}
    while True:
        time.sleep(WATCH_S)
        for one in reversed(_decisions(get(node, "/advice"))):
            if (one["id"], one["state"]) in told:
                continue
            told.add((one["id"], one["state"]))
            if as_json:
                print_json(one, on_one_line=True)
            else:
                print_line("  ".join(str(cell) for cell in _row(one) if cell))


def _decisions(found: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Of all nodes, advice first, the newest first."""
    every = [{"id": f"{one['node']}:{each['number']}", **each} for one in found for each in one["decisions"]]
    return sorted(every, key=lambda one: (one["state"] != "advised", -one["at"]))


def _row(one: dict[str, Any]) -> tuple[object, ...]:
    at = datetime.fromtimestamp(one["at"])
    when = f"{at:%H:%M}" if at.date() == datetime.now().date() else f"{at:%d %b %H:%M}"
    change = f"{_value(one, 'before')} to {_value(one, 'after')}"
    return one["id"], when, one["knob"], change, _STATES.get(one["state"], one["state"]), one["reason"], _effect(one)


def _effect(one: dict[str, Any]) -> str:
    """What became of what was promised."""
    if not one["figure"]:
        return str(one["outcome"])
    promised = f"{one['figure']}: {one['was']:.3g}, {one['expected']:.3g} expected"
    measured = "" if one["measured"] is None else f", {one['measured']:.3g} measured"
    return promised + measured + (f": {one['outcome']}" if one["outcome"] else "")


def _knob(knob: dict[str, Any]) -> tuple[object, ...]:
    shown = [_sized(knob["kind"], knob[name]) for name in ("value", "configured", "min", "max")]
    bounds = " ".join(knob["choices"]) if knob["choices"] else f"{shown[2]} to {shown[3]}"
    return knob["knob"], *shown[:2], bounds, knob["mode"], knob["note"]


def _value(decision: dict[str, Any], name: str) -> str:
    return _sized(decision["kind"], decision[name])


def _sized(kind: str, value: Any) -> str:
    if kind != "cache" or not isinstance(value, int | float):
        return str(value)
    return f"{value / 2**20:.4g} MiB"
