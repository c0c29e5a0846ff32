"""The `doctor` checks for models: requests one token from each endpoint through a local node."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from meshnode.cli.connection.http_client import get, post
from meshnode.cli.doctor.findings import DoctorCheck
from meshnode.core.config.vendors import WILDCARDS
from meshnode.core.host.setup_advice import correct_unknown_key, model_settings
from meshnode.errors import MeshError

if TYPE_CHECKING:
    from meshnode.core.host.node_registry import LocalNode

TIMEOUT_S = 120.0  # longer than the node's own timeout
SHORT_TIMEOUT_S = 5.0  # timeout when a problem is already known
MAX_CONCURRENT_PROBES = 32
NO_REPLY = ("no reply from ", "no link to ")  # prefixes of errors about an unresponsive peer


def check_models(nodes: Iterable[LocalNode]) -> Iterator[DoctorCheck]:
    """Yield each endpoint's error or response time."""
    from concurrent.futures import ThreadPoolExecutor

    seen: set[tuple[str, str]] = set()
    for node in nodes:
        if node.token is None:
            continue  # a remote node with read-only access
        try:
            models = [one for one in get(node, "/models") if (one["node_id"], one["model"]) not in seen]
            models = [one for one in models if one["model"] not in WILDCARDS]  # they have no model to ask
            if not models:
                continue
            states = {one["node_id"]: one["state"] for one in get(node, "/members")}
            problem = _consensus_problem(node)
        except MeshError as error:
            yield DoctorCheck(f"{node.name or node.http}: models", False, str(error), "see its log")
            continue
        seen |= {(one["node_id"], one["model"]) for one in models}
        probe = partial(_check_endpoint, node, states, problem)
        with ThreadPoolExecutor(MAX_CONCURRENT_PROBES) as pool:  # a hung endpoint must not delay the others
            yield from pool.map(probe, models)


def _consensus_problem(node: LocalNode) -> str | None:
    """Return why the node has no leader, or None if it has one."""
    consensus = get(node, "/health")["components"].get("consensus", {})
    if consensus.get("status", "ok") == "ok" or consensus.get("leader"):
        return None
    return str(consensus.get("problem") or "no leader at the moment")


def _check_endpoint(
    node: LocalNode, states: Mapping[str, str], problem: str | None, model: dict[str, Any]
) -> DoctorCheck:
    """Check one endpoint. A consensus problem is reported because rate limits need a leader."""
    title = f"model {model['model']} at {model['node']}"
    is_alive = states.get(model["node_id"]) == "alive"
    timeout_s = SHORT_TIMEOUT_S if problem or not is_alive else TIMEOUT_S
    try:
        found = post(node, "/models/check", [(model["node_id"], model["model"])], timeout_s=timeout_s)
    except MeshError as error:
        failure = str(error)
    else:
        if not found:
            return DoctorCheck(title, True, "is no longer offered")
        if not found[0]["error"].startswith(NO_REPLY):
            return _to_check(found[0])
        failure = found[0]["error"]
    if not is_alive:
        return DoctorCheck(title, False, f"{model['node']} does not answer", f"bring {model['node']} back")
    try:
        problem = problem or _consensus_problem(node)  # the leader may have been lost meanwhile
    except MeshError as error:
        failure = str(error)
    if problem:
        return DoctorCheck(title, False, problem, "its rate limit needs a leader; the model server may be fine")
    return DoctorCheck(title, False, failure, f"see the logs of its model server and of {model['node']}")


def _to_check(one: dict[str, Any]) -> DoctorCheck:
    title = f"model {one['model']} at {one['node']}"
    if not one["error"]:
        return DoctorCheck(title, True, one.get("skipped") or f"answers in {one['took_s']:.2f} s")
    section = model_settings(one["model"], one["node"])
    advice = {
        0: f"start its model server, or correct `base` in {section}",
        401: f"its key is wrong: {correct_unknown_key(one['node'], section)}",
        402: f"fix it in {section}, then run `meshnode models reload` there",
        403: f"its key may not use this model: correct key_file, key_env or model in {section}",
        404: f"the server has no such model or path: correct `model` or `base` in {section}",
        429: "its limit is reached; wait, or add another endpoint",
    }.get(one["status"], "see the model server's log")
    message = f"{one['status']}: {one['error']}" if one["status"] else one["error"]
    return DoctorCheck(title, False, message, advice)
