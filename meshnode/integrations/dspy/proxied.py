"""A pytest plugin that runs every DSPy program on a mesh, to reveal differences from local behavior.

    pytest -p meshnode.integrations.dspy.proxied tests/      # should fail exactly where `pytest tests/` fails

It starts a threaded node and a client in this process, connected by real sockets. One dispatcher program replaces the
app and looks up programs by number. The only difference from separate hosts is that unserializable models, such as
`DummyLM`, are passed by reference. The summary reports where forwards ran, and why any ran locally.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable
from typing import Any

import dspy

import meshnode
from meshnode.core.config.node import Config
from meshnode.core.serialization import pack, unpack
from meshnode.evaluation.promoted_state import KeptPromotion
from meshnode.integrations.dspy import internals, lm_serialization, recording, state, worker
from meshnode.integrations.dspy.codec import NotSerializable
from meshnode.integrations.dspy.link import Link, ProgramBaseline
from meshnode.integrations.dspy.proxy import is_remote, local, proxied
from meshnode.integrations.dspy.structure import digest, plain_attributes
from meshnode.integrations.dspy.worker import CALL, ServedProgram
from meshnode.integrations.dspy_patches import hooks, table
from meshnode.programs.app import App
from meshnode.programs.isolation.program_copies import Built

__all__: list[str] = []  # pytest finds the hooks by name

PROGRAM = "proxied"
BY_REFERENCE_PREFIX = "dspy-local-"  # name prefix of models passed by reference

_open: list[Proxying] = []


class Proxying:
    """A context in which newly created programs run remotely."""

    def __init__(self) -> None:
        hooks.require(table.PLUGIN_PROGRAMS)
        self._templates: dict[str, Any] = {}
        self._models: dict[str, Any] = {}
        self._numbers = itertools.count()
        app = App()
        app.program(PROGRAM)(lambda: self._serve)
        node = {"seeds": (), "port": 0, "http": False, "gossip_profile": "local", "worker_threads": 64}
        self._node = meshnode.BlockingMesh(Config(name="node", **node), app)
        self._client = meshnode.connect(self._node._node.ready["gossip"], app=app, name="client")
        while not any(member.slots for member in self._client.members()):
            pass  # each call waits for a turn of the loop
        self.link = _LoopLink(self._client)
        self._undo = [
            _patched(lm_serialization, "describe", self._describe(lm_serialization.describe)),
            _patched(state, "describe", self._describe(lm_serialization.describe)),
            _patched(worker, "make", self._make_model(lm_serialization.make)),
            _patched(state, "make", self._make_model(lm_serialization.make)),
            # The node shares the test's global callbacks, which get the events when they are replayed.
            _patched(recording, "_callbacks_with", lambda own: [own]),
        ]
        hooks.install(table.PLUGIN_PROGRAMS)
        hooks.install(table.PLUGIN_CALLBACKS)
        _open.append(self)

    def close(self) -> None:
        """Stop proxying new programs, and stop the mesh."""
        _open.remove(self)
        for undo in self._undo:
            undo()
        self._client.close()
        self._node.close()

    def _make_remote(self, module: Any, cls: type) -> None:
        if _is_on_node() or not hasattr(cls, "forward") or is_remote(module) or "forward" in vars(module):
            return
        name = f"{cls.__name__}-{next(self._numbers)}"
        try:
            self._templates[name] = local(module)
        except Exception:  # a program that cannot be copied cannot run remotely
            self.link.counts["not proxied"] += 1
            return
        self.link.know(name, module)
        module.__class__ = proxied(self.link, name, cls)

    def _serve(self, inputs: dict[str, Any]) -> Any:
        """Dispatch a call to the named program, on the node."""
        served = ServedProgram(self._templates[inputs["name"]], [])
        return served.with_state(inputs["state"])({CALL: inputs[CALL]})

    def _describe(self, describe: Any) -> Any:
        def described(lm: Any) -> Any:
            try:
                return describe(lm)
            except NotSerializable:
                name = f"{BY_REFERENCE_PREFIX}{id(lm)}"
                self._models[name] = lm
                return {"model": name, "type": "chat", "cache": False, "kwargs": {}}

        return described

    def _make_model(self, make: Any) -> Any:
        def made(description: Any, known: Any) -> Any:
            lm = self._models.get(description["model"])
            return make(description, known) if lm is None else copy.copy(lm)

        return made


class _LoopLink(Link):
    def __init__(self, client: meshnode.BlockingMesh) -> None:
        node = client._node
        super().__init__(node.mesh, None, client._submit, timeout_s=node.config.task_timeout_s)

    def know(self, name: str, module: Any) -> None:
        self._built[name] = ProgramBaseline(digest(module), plain_attributes(module), Built(module))

    async def _request(
        self, name: str, example: bytes, state_data: bytes, kept: KeptPromotion | None
    ) -> dict[str, Any] | None:
        inputs = {CALL: unpack(example)[CALL], "name": name, "state": state_data}
        return await super()._request(PROGRAM, pack(inputs), None, kept)  # type: ignore[arg-type]  # the state is in the inputs

    def why(self) -> list[str]:
        return sorted(self._warnings)


def _is_on_node() -> bool:
    return dspy.settings.get("mesh_recording") is not None


def _create_program(original: Callable[..., Any], cls: type, /, *args: Any, **kwargs: Any) -> Any:
    """Create a program, which runs remotely if the plugin is active."""
    module = original(cls, *args, **kwargs)
    if _open:
        _open[0]._make_remote(module, cls)
    return module


def _without_registered(original: Callable[[Any], list[Any]], instance: Any) -> list[Any]:
    """Hide the test's process-wide callbacks from the node."""
    callbacks = original(instance)
    if not (_open and _is_on_node()):
        return callbacks
    registered = {id(one) for one in internals.registered_callbacks()}
    return [one for one in callbacks if id(one) not in registered]


def _patched(owner: Any, name: str, value: Any) -> Any:
    before = getattr(owner, name)
    setattr(owner, name, value)
    return lambda: setattr(owner, name, before)


# pytest's hooks.


def pytest_configure() -> None:
    """Start before collection, because some test modules create programs on import."""
    Proxying()


def pytest_unconfigure() -> None:
    """Stop proxying."""
    while _open:
        _open[-1].close()


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Report where forwards ran."""
    for proxying in _open:
        counts = proxying.link.statistics()
        terminalreporter.write_line(f"forwards on the mesh: {counts.get('mesh', 0)}, here: {counts.get('here', 0)}")
        for reason in proxying.link.why():
            terminalreporter.write_line(f"  {reason}")
