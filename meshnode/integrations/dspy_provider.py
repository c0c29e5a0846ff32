"""`dspy.LM("mesh/small")`: a DSPy provider that calls the nearest node's model gateway.

DSPy handles translation, usage, caching and history as for any provider. A program stores only the model name, so it
still works after being saved or sent to a node.

Separate from `integrations.dspy`, which takes a second to import and is not needed just to call a model.
"""

from __future__ import annotations

import atexit
import os
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from channels import forks
from meshnode.core.import_hooks import when_imported
from meshnode.core.task_context import paying_user, run_user
from meshnode.errors import ConfigError, MeshError
from meshnode.models.gateway_address import BASE_VARIABLE, GatewayAddress, worker_gateway_address
from meshnode.programs.adapters import is_worker_process
from meshnode.programs.tasks.ownership import current_owner, likely_owner
from meshnode.programs.tasks.run_context import current_run

if TYPE_CHECKING:
    from meshnode.models.node_services import NodeServices
    from meshnode.models.request_types import Origin
    from meshnode.models.routing.upstream_identity import Upstream

PROVIDER = "mesh"
PREFIX = f"{PROVIDER}/"
#: The DSPy setting that holds the program and run inside a worker.
SETTING = "_mesh_run"
UPSTREAM_TTL_S = 2.0  # DSPy reads a model's capabilities several times for each request

#: Placeholder for a node without a gateway.
_NO_GATEWAY = GatewayAddress("http://127.0.0.1:0/v1", "")
#: The meshes registered in this process. Requests go to the last one.
_offered: list[GatewayAddress] = []
#: For each of those gateways, by base URL: returns the services of its node.
_services: dict[str, Callable[[], NodeServices | None]] = {}
#: Upstreams by gateway and model, with the time until which they are used without asking again.
_upstreams: dict[tuple[str, str], tuple[Upstream | None, float]] = {}
#: The named runs that are open in this process. The last one pays for requests that belong to no other run.
_named_runs: list[str] = []
_HOST = "127.0.0.1"


@cache
def _reserved_socket() -> socket.socket:
    """Reserve the port for this process's gateways, without listening on it.

    A `dspy.LM` keeps the address it was created with. Reusing one port lets it be created before a mesh and outlive it.
    """
    reserved = _bound(0)
    atexit.register(reserved.close)
    return reserved


def _bound(port: int) -> socket.socket:
    # asyncio only sets TCP_NODELAY if the protocol is explicit.
    bound = socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    bound.bind((_HOST, port))
    bound.setblocking(False)
    return bound


def _unconnected() -> GatewayAddress:
    return GatewayAddress.at(f"{_HOST}:{_reserved_socket().getsockname()[1]}", "")


def bind_gateway_socket() -> socket.socket:
    """Bind a socket for an in-process gateway, on the reserved port unless another mesh uses it."""
    is_taken = any(reach.base == _unconnected().base for reach in _offered)
    return forks.own(_bound(0 if is_taken else _reserved_socket().getsockname()[1]))


def register_placeholder() -> None:
    """Register mesh/… before connecting, so that an early request gets a helpful error and can be retried."""

    def begin() -> None:
        if not _offered:
            register(_unconnected())

    when_imported("dspy", begin)


def offer(reach: Callable[[], GatewayAddress], services: Callable[[], NodeServices | None]) -> Callable[[], None]:
    """Register the mesh with DSPy as soon as DSPy is imported. Return a function that unregisters it.

    Requests go to the most recently registered mesh that is still open.
    """
    mine: list[GatewayAddress] = []

    def begin() -> None:
        mine.append(reach())
        _services[mine[0].base] = services
        _offered.extend(mine)
        register(mine[0])

    stop_waiting = when_imported("dspy", begin)

    def stop() -> None:
        stop_waiting()
        if mine and any(one is mine[0] for one in _offered):
            was_active = _offered[-1] is mine[0]
            _offered[:] = [one for one in _offered if one is not mine[0]]
            _services.pop(mine[0].base, None)
            _upstreams.clear()
            if was_active:
                register(_offered[-1] if _offered else _unconnected())

    return stop


def register_in_worker() -> None:
    """Register the provider in a worker process. If the node has no gateway, requests fail with an explanation."""
    if BASE_VARIABLE in os.environ:
        offer(worker_gateway_address, _worker_services)
    else:
        when_imported("dspy", lambda: register(_NO_GATEWAY))


def _worker_services() -> NodeServices | None:
    from meshnode.models.worker_client import worker_services

    return worker_services()


def is_connected() -> bool:
    """Return whether this process has an open mesh, and is not one of its workers."""
    return bool(_offered) and not is_worker_process()


def metering_node() -> NodeServices | None:
    """Return the node that meters a direct request made now: a worker's, or a client's while it pays for a run."""
    if is_worker_process():
        return _worker_services()
    # Programs may also run on this process's threads.
    is_paying = named_run() or run_user.get() or current_owner() or any(likely_owner())
    services = _services.get(_offered[-1].base) if _offered and is_paying else None
    return None if services is None else services()


def base_of(lm: Any) -> str:
    """Return the base URL of the gateway that a mesh model was created for."""
    bindings = getattr(lm, "_providers", ())
    return next((one.definition.access.base_url for one in bindings if one.id == PROVIDER), "")


def upstream_at(base: str, model: str) -> Upstream | None:
    """Return the upstream of a model behind the gateway at `base`. During an outage, it is the last one known.

    Without one, a job or detached run waits here.
    """
    known, until_s = _upstreams.get((base, model), (None, 0.0))
    if time.monotonic() < until_s or base not in _services:
        return known
    if (node := _services[base]()) is None or not node.may_block():
        return known
    with suppress(MeshError):  # the request itself then reports the problem
        known = node.submit(node.upstream(model, None if known else current_origin().run)).result()
    _upstreams[base, model] = known, time.monotonic() + UPSTREAM_TTL_S
    return known


def identity_at(base: str, model: str) -> str:
    """Return the current identity of a model behind the gateway at `base`, or "" if its node cannot be asked."""
    if base in _services and (node := _services[base]()) is not None and node.may_block():
        with suppress(MeshError):  # the request itself then reports the problem
            identity: bytes = node.submit(node.identity(model)).result()
            return identity.hex()
    return ""


@contextmanager
def charging_to(run: str) -> Iterator[None]:
    """Attribute this process's requests to a named run, from any thread."""
    _named_runs.append(run)
    try:
        yield
    finally:
        _named_runs.remove(run)


def named_run() -> str:
    """Return the id of the run to charge: that of the innermost `charging_to` or the running metric, else ""."""
    return next(reversed(_named_runs), "") or current_run().payer


def register(reach: GatewayAddress) -> None:
    """Route mesh/… models to this gateway for every `dspy.LM` created from now on."""
    try:
        from dspy.lm15 import AccessPolicy, OpenAIChatCompat, ProviderDefinition, register_provider
    except ImportError:
        # Importing an older DSPy must not fail.
        from meshnode.core.logs import get_logger  # rarely needed, and each worker process loads this file

        log = get_logger("meshnode.dspy")
        log.info("mesh/NAME models need DSPy 3.4 or newer")
        return

    # The upstream server is unknown, so use only what every OpenAI-compatible server supports.
    compat = OpenAIChatCompat(
        instruction_role="system",
        max_tokens_field="max_tokens",
        stream_usage="include",
        thinking_format="reasoning_effort",
        tool_result_name="omit",
        strict_tools="omit",
        cache_control="none",
        tool_result_media="reject",
    )
    if reach.key:
        os.environ.update(reach.no_proxy_environment())
    access = AccessPolicy(provider=PROVIDER, base_url=reach.base)
    key: Any = partial(key_at, reach.base)  # DSPy calls it for each request
    register_provider(ProviderDefinition.chat(access, compat=compat, placeholder_key=key), replace=True)


def key_at(base: str, model: str = "") -> str:
    """Return the API key of the gateway at `base`, optionally bound to a model. Raises ConfigError if there is none."""
    for reach in reversed(_offered):
        if reach.base == base:
            return _key(reach, model)
    if base == _NO_GATEWAY.base:
        raise ConfigError("mesh/… models need a node's HTTP port, but this program's node has none; start it with HTTP")
    if _offered:
        raise ConfigError("the mesh that this model was made for is closed; create a new dspy.LM for the open mesh")
    raise ConfigError('mesh/… is a model of the mesh; connect to a mesh first: meshnode.connect("HOST:PORT")')


def _key(reach: GatewayAddress, model: str = "") -> str:
    """Return the API key, tagged with the running program for usage attribution, and with a mesh model if given."""
    origin = current_origin()
    key = reach.key_for(user=origin.user, program=origin.program, run=origin.run, mark=origin.mark)
    if model:
        key += f"{'/' if key == reach.key else ''}/{quote(model, safe='')}"
    return key


def current_origin() -> Origin:
    """Return the attribution of a request made in this context.

    DSPy propagates its settings to its threads. Outside a worker, the program is the outermost running user module.
    """
    import dspy

    from meshnode.models.request_types import Origin

    program, run, mark, user = current_owner() or dspy.settings.get(SETTING) or likely_owner()
    program = program or _outermost(dspy.settings.get("caller_modules") or ())
    if not (user or run) and (named_run() or run_user.get()):
        user = paying_user()
    return Origin(user=user, program=program, run=run or named_run(), mark=mark)


def _outermost(modules: Sequence[Any]) -> str:
    own = [module for module in modules if not type(module).__module__.startswith("dspy.")]
    return next((type(module).__name__ for module in (*own, *modules)), "")


def is_registered() -> bool:
    """Return whether the `mesh/…` provider is registered in this process."""
    from dspy.lm15 import registered_providers

    return any(provider.id == PROVIDER for provider in registered_providers())
