"""`dspy.LM("mesh/small")`: the mesh's models as a provider of DSPy's, behind the door of the nearest node.

DSPy translates, counts, caches and keeps its history as for any provider. Only the name of the model is part of a
program, so one that was saved, or sent to a node, asks the mesh from wherever it runs.

Apart from the package `integrations.dspy`, which takes a second to import: who merely asks a model needs none of it.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

from meshnode.core.import_hooks import when_imported
from meshnode.errors import ConfigError
from meshnode.models.gateway_address import BASE_VARIABLE, Reach, reach_here, running_here

PROVIDER = "mesh"
PREFIX = f"{PROVIDER}/"
#: Of DSPy's, within a node's workers: the program and the run.
SETTING = "_mesh_run"


#: Where there is no door.
_NOWHERE = Reach("http://127.0.0.1:0/v1", "")
#: The meshes that this process is in and has registered, the newest last: that one is asked.
_offered: list[Reach] = []
_HOST = "127.0.0.1"


@cache
def _held() -> socket.socket:
    """Holds the port of this process's own doors. Nobody listens on this socket itself.

    A `dspy.LM` keeps the address that it was made with. One port for all meshes, one after the other, lets it outlive
    them, and be made before there is any.
    """
    return _bound(0)


def _bound(port: int) -> socket.socket:
    # The protocol is named, for asyncio sets TCP_NODELAY on no other.
    bound = socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    bound.bind((_HOST, port))
    bound.setblocking(False)
    return bound


def _unconnected() -> Reach:
    return Reach.at(f"{_HOST}:{_held().getsockname()[1]}", "")


def own_place() -> socket.socket:
    """Where a mesh of this process is to open a door of its own; another mesh may be at the usual place now."""
    is_taken = any(reach.base == _unconnected().base for reach in _offered)
    return _bound(0 if is_taken else _held().getsockname()[1])


def expect_a_mesh() -> None:
    """Have DSPy know mesh/… before there is a mesh: who asks too early is told what to do, and may ask again."""

    def begin() -> None:
        if not _offered:
            register(_unconnected())

    when_imported("dspy", begin)


def offer(reach: Callable[[], Reach]) -> Callable[[], None]:
    """Register the mesh with DSPy, now if that is imported, else once it is. Returns the way to stop.

    Of several meshes in one process the newest is asked, and when it stops the one before.
    """
    mine: list[Reach] = []

    def begin() -> None:
        mine.append(reach())
        _offered.extend(mine)
        register(mine[0])

    stop_waiting = when_imported("dspy", begin)

    def stop() -> None:
        stop_waiting()
        if mine and any(one is mine[0] for one in _offered):
            was_asked = _offered[-1] is mine[0]
            _offered[:] = [one for one in _offered if one is not mine[0]]
            if was_asked:
                register(_offered[-1] if _offered else _unconnected())

    return stop


def offer_here() -> None:
    """The same in a worker process. If its node has no door to the models, who asks for one is told so."""
    if BASE_VARIABLE in os.environ:
        offer(reach_here)
    else:
        when_imported("dspy", lambda: register(_NOWHERE))


def register(reach: Reach) -> None:
    """Have each `dspy.LM` that is made from now on ask there for what is called mesh/…"""
    try:
        from dspy.lm15 import AccessPolicy, OpenAIChatCompat, ProviderDefinition, register_provider
    except ImportError:
        # Who uses an older DSPy, and perhaps nothing of ours with it, must be able to import it.
        import structlog  # rarely needed, and each worker process loads this file

        log = structlog.get_logger("meshnode.dspy")
        log.info("DSPy can't ask the mesh's models as mesh/NAME; it can from version 3.4 on")
        return

    # What every server understands that is compatible with OpenAI's; what more one can do is not known here.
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
        os.environ.update(reach.past_proxies())
    access = AccessPolicy(provider=PROVIDER, base_url=reach.base)
    key: Any = partial(_key_at, reach.base)  # DSPy calls it for each request
    register_provider(ProviderDefinition.chat(access, compat=compat, placeholder_key=key), replace=True)


def _key_at(base: str) -> str:
    """The key of the mesh whose door is there now. Raises ConfigError, which says what to do, if there is none."""
    for reach in reversed(_offered):
        if reach.base == base:
            return _key(reach)
    if base == _NOWHERE.base:
        raise ConfigError(
            "mesh/… is a model of the mesh, and DSPy asks for it at a node's HTTP port, but this program's node has "
            "none; leave out --app, so that a running node evaluates the program, or start this node with HTTP"
        )
    if _offered:
        raise ConfigError("the mesh that this model was made for is closed; make it anew for the one that is open")
    raise ConfigError('mesh/… is a model of the mesh; connect to a mesh first: meshnode.connect("HOST:PORT")')


def _key(reach: Reach) -> str:
    """The key, with a word on whose behalf is asked: the program that runs here, in whatever thread.

    DSPy takes its settings along into threads of its own. Outside of a node's workers the outermost of the caller's own
    modules that run now is the program.
    """
    import dspy

    names = running_here.get() or dspy.settings.get(SETTING) or running_here.common()
    program, run, mark = names
    return reach.key_for(program=program or _outermost(dspy.settings.get("caller_modules") or ()), run=run, mark=mark)


def _outermost(modules: Sequence[Any]) -> str:
    own = [module for module in modules if not type(module).__module__.startswith("dspy.")]
    return next((type(module).__name__ for module in (*own, *modules)), "")


def is_registered() -> bool:
    """Whether `mesh/…` leads anywhere in this process."""
    from dspy.lm15 import registered_providers

    return any(provider.id == PROVIDER for provider in registered_providers())
