"""Words the advice to change a node's setup, for the way in which the node was started.

A node of `meshnode up` or `join` has saved flags and usually no settings file, so its advice is a command to run. A
node of `meshnode start`, or one inside a program, is started again by whoever runs it. Advice about other hosts assumes
that they are run like this one. A local cluster takes a few of the flags with `meshnode cluster up`.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Literal

from meshnode.core.host.local_cluster import cluster_apart_from, is_cluster_node, running_cluster_nodes
from meshnode.core.host.node_registry import cluster_node_names, my_nodes
from meshnode.core.host.saved_mesh import load_saved_mesh
from meshnode.core.text.section_names import model_section
from meshnode.errors import ConfigError

Subject = Literal["it", "the node", "this node", "one", "a node", "hosts", "them"]

_WHERE: dict[Subject, str] = {
    "it": "on its machine",
    "the node": "on the node's machine",
    "this node": "on its machine",
    "one": "on a host",
    "a node": "on a host",
    "hosts": "on the hosts",
    "them": "on each host",
}
_is_started_by_hand = False


def note_started_by_hand() -> None:
    """Record that this process is `meshnode start`, whose node is not the saved mesh's."""
    global _is_started_by_hand
    _is_started_by_hand = True


def uses_up() -> bool:
    """Return whether this process is the node of `meshnode up` or `join`, or runs on a machine that has one."""
    with suppress(ConfigError):
        return not _is_started_by_hand and load_saved_mesh() is not None and not _uses_cluster()
    return False


def _uses_cluster() -> bool:
    """Return whether this process is a node of the local cluster, or uses that cluster by default."""
    if _is_started_by_hand:
        return is_cluster_node()
    with suppress(ConfigError):
        return bool(running_cluster_nodes()) and not any(cluster_apart_from(node.mesh_id) for node in my_nodes())
    return False


def start_with(flags: str, subject: Subject = "it") -> str:
    """Return how to give a node flags of `meshnode start`."""
    short = flags.replace("--mesh-key FILE ", "").replace("--accept-apps DIR", "--accept-apps")  # `up` provides both
    if re.fullmatch(r"--accept-apps|--provider \w+", short) and _uses_cluster():
        return f"run `meshnode cluster up {short}`"
    return f"run `meshnode up {short}` {_WHERE[subject]}" if uses_up() else f"start {subject} with {flags}"


def restart(subject: Subject = "the node") -> str:
    """Return how to restart a node."""
    return f"run `meshnode restart` {_WHERE[subject]}" if uses_up() else f"restart {subject}"


def restart_dead_nodes() -> str:
    """Return how to restart the local cluster's dead nodes, or an empty string if it has none."""
    has_dead = len(running_cluster_nodes()) < len(cluster_node_names())
    return "`meshnode cluster up` restarts the local cluster's dead nodes" if has_dead else ""


def stop_holder() -> str:
    """Return how to free a data directory that a node uses."""
    return "stop it with `meshnode down`, or" if uses_up() else "stop it or"


def add_node() -> str:
    """Return how to add a node to the mesh."""
    return "add one with `meshnode invite`" if uses_up() else "start one with a --seed"


def offer_models(vendor: str = "openai") -> str:
    """Return how to give a mesh its first model."""
    if _uses_cluster():
        return f"{start_with(f'--provider {vendor}')}, or without an API key, `meshnode cluster up --stand-in`"
    if uses_up():
        return f"{start_with(f'--provider {vendor}', 'one')}, or for your own server, `meshnode up --model NAME=URL`"
    return f"start one with --model NAME=URL, --provider {vendor} or --models FILE"


def correct_key(key_env: str | None, key_file: str | None) -> str:
    """Return how to replace an API key that a model server has rejected."""
    if key_file is not None:
        return f"correct the key in {key_file} on that node, then run `meshnode models reload` there"
    if _uses_cluster():
        return f"export the right {key_env}, then run `meshnode cluster up`"
    then = "run `meshnode up` there" if uses_up() else "restart the node"
    return f"export the right {key_env} on that node's machine, then {then}"


def correct_unknown_key(node: str, section: str) -> str:
    """Return how to replace a rejected API key whose source only its node knows."""
    if _uses_cluster():
        return correct_key("API key", None)
    if not uses_up():
        return f"correct key_file or key_env in {section}"
    return f"export the right one on {node}, or correct its key file, then run `meshnode up` there"


def model_settings(model: str, node: str) -> str:
    """Return where a node's model is configured."""
    section = f"{model_section(model)} on {node}"
    return f"{section}, if a file has it, or else in its flag or variable with `meshnode up`" if uses_up() else section


def correct_model() -> str:
    """Return what to check if a server lacks a model that no settings file describes."""
    return "check the model's name, or correct the server's base URL"


def set_price(model: str) -> str:
    """Return how to give a model a price."""
    advice = f"set price_input and price_output in {model_section(model)}"
    return f"{advice} of a TOML file, and {start_with('--models FILE')}" if uses_up() else advice


def free_base_port(port: int) -> str:
    """Return what to do about a base TCP port that another program uses."""
    return f"stop that program and {restart()}, or {start_with(f'--port {port + 10}', 'the node')}"
