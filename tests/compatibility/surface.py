"""Describes the public API of the importable `meshnode`: Python names, commands, HTTP routes and settings.

`python surface.py FILE` records it. write_store.py does that once for each release, with the release's code.
"""

import asyncio
import inspect
import json
import pkgutil
import re
import sys
from importlib import import_module
from pathlib import Path
from unittest.mock import patch

import click
import httpx
from starlette.applications import Starlette

import meshnode
from meshnode.cli.commands import cli

PACKAGES = ("meshnode", "channels", "consensus")
# Public as a whole: `__all__`, or else every function and class defined there without a leading underscore.
MODULES = (
    *PACKAGES,
    "meshnode.account",
    "meshnode.app",
    "meshnode.blocking",
    "meshnode.blocking_state",
    "meshnode.demos",
    "meshnode.errors",
    "meshnode.evaluation.metrics",
    "meshnode.evaluation.results",
    "meshnode.integrations.dspy",
    "meshnode.integrations.dspy.consensus",
    "meshnode.integrations.dspy.link",
    "meshnode.integrations.dspy.optimizers",
    "meshnode.integrations.dspy.session",
    "meshnode.lm.usage",
    "meshnode.mesh",
    "meshnode.models",
    "meshnode.node",
    "meshnode.optimisation.registry",
    "meshnode.optimisation.results",
    "meshnode.optimisation.strategies",
    "meshnode.pipelines",
    "meshnode.progress",
    "meshnode.recovery",
    "meshnode.roles",
    "meshnode.runs",
    "meshnode.sessions",
    "meshnode.storage",
    "meshnode.tools",
    "meshnode.usage",
    "meshnode.variables",
)
# Documented names in modules that are otherwise internal, and re-exports.
NAMES = (
    "meshnode.door.reach.past_proxies",
    "meshnode.evaluation.results.Progress",
    "meshnode.lm.usage.count",
    "meshnode.observe.logs.configure_logs",
    "meshnode.workers.session.Session",
)


def public_names():
    """The dotted names of all public functions, classes and exported constants."""
    yield from NAMES
    for name in MODULES:
        try:
            module = import_module(name)
        except ModuleNotFoundError as error:
            if not name.startswith(error.name):
                raise
            continue  # added in a later release
        defined = [key for key, value in vars(module).items() if getattr(value, "__module__", None) == name]
        yield from (f"{name}.{key}" for key in getattr(module, "__all__", defined) if not key.startswith("_"))


def parameters(call):
    """Its parameters in order, as [name, kind, is optional]; None without a signature."""
    try:
        found = inspect.signature(call).parameters.values()
    except (TypeError, ValueError):
        return None
    except NameError:  # msgspec evaluates annotations, and one of c9ffd42's structs has a type-only import
        required = len(call.__struct_fields__) - len(call.__struct_defaults__)
        return [[name, "POSITIONAL_OR_KEYWORD", at >= required] for at, name in enumerate(call.__struct_fields__)]
    listed = [[one.name, one.kind.name, one.default is not one.empty] for one in found if not one.name.startswith("_")]
    for one in found:
        if typed := re.fullmatch(r"Unpack\[(\w+)\]", str(one.annotation)):  # its keys are keyword arguments
            listed[-1:-1] = [[name, "KEYWORD_ONLY", True] for name in call.__globals__[typed[1]].__annotations__]
    return listed


def python_api(names):
    """Parameters by dotted name, for each name that resolves and for the members of classes."""
    found = {}
    for name in names:
        try:
            value = pkgutil.resolve_name(name)
        except (ImportError, AttributeError):
            continue
        found[name] = parameters(value)
        for base in value.__mro__ if inspect.isclass(value) else ():
            if base.__module__.partition(".")[0] not in PACKAGES:
                continue  # inherited from a dependency, and changes with its version
            for member in (*vars(base), *inspect.get_annotations(base)):
                if not member.startswith("_"):
                    found[f"{name}.{member}"] = parameters(getattr(value, member, None))
    return found


def commands(command=cli, path="meshnode"):
    """Every command, alone and with each of its arguments and flags."""
    yield path
    for parameter in command.params:
        yield from (f"{path} {flag}" for flag in (*parameter.opts, *parameter.secondary_opts))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(command.get_command(context, name), f"{path} {name}")


async def routes():
    """Method and path of every route of a running node."""
    with patch.object(Starlette, "__init__", autospec=True, side_effect=Starlette.__init__) as constructor:
        async with meshnode.Node(meshnode.Config(port=0)) as node, httpx.AsyncClient(trust_env=False) as client:
            await client.get(f"http://{node.ready['http']}/members", timeout=60)  # the first request builds the app
    found = [route for call in constructor.call_args_list for route in call.args[0].routes]
    return {f"{method} {route.path}" for route in found for method in getattr(route, "methods", None) or ["*"]}


async def interfaces():
    """The commands, routes and settings."""
    found = {"commands": commands(), "routes": await routes(), "settings": meshnode.Config.model_fields}
    return {kind: sorted(names) for kind, names in found.items()}


if __name__ == "__main__":
    surface = {"python": python_api(public_names()), **asyncio.run(interfaces())}
    Path(sys.argv[1]).write_text(json.dumps(surface, sort_keys=True, separators=(",", ":")) + "\n")
