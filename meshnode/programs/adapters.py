"""Registry through which integrations such as DSPy plug into the core, which never imports them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from meshnode.programs.isolation.random_generators import track_seeding
from meshnode.programs.tasks.ownership import follow_threads

if TYPE_CHECKING:
    from meshnode.programs.app import App


class Predictor(msgspec.Struct, frozen=True, omit_defaults=True):
    """A step of an adapted program that calls a model.

    model: its name; empty if unknown. prompt_characters: the length of its instructions and field descriptions.
    has_types: a field has another type than text. choices: the values of each output that allows only some, as text.
    floats: the outputs that are declared as `float`. why_not_compact: empty if its prompt can be compact.
    """

    name: str
    inputs: list[str]
    outputs: list[str]
    model: str
    prompt_characters: int
    has_types: bool = False
    choices: dict[str, list[str]] = {}
    floats: list[str] = []
    why_not_compact: str = ""


class ProgramAdapter(Protocol):
    """Lets the mesh run and evaluate the program objects of another library."""

    def accepts(self, program: Any) -> bool:
        """Whether the object is a program of this library."""

    def adapt(self, program: Any, app: App, name: str) -> Callable[[Mapping[str, Any]], Any]:
        """Wrap the program in a function that a worker calls with the inputs."""

    def name_of(self, program: Any) -> str | None:
        """Return a remote proxy's program name, or None if the program is local."""

    def state_of(self, program: Any) -> bytes:
        """Serialize the program's state as JSON. Raises InvalidInput."""

    def wrap_metric(self, app: App, metric: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a metric so that it uses the app's language model by default."""

    def original_of(self, example: Any, fields: Mapping[str, Any]) -> bytes | None:
        """Serialize what an example has besides its plain fields, such as their types. Only a worker reads it."""

    def restorer(self, metrics: Sequence[Any]) -> Callable[[Any, Any, bytes], Any]:
        """Return a function of (example, prediction, `TaskReply.objects`) that types a prediction for these metrics.

        Without the objects, it goes by the classes that the metrics' modules have.
        """

    def on_worker_start(self) -> None:
        """Configure the library for a worker process, before the app can use it."""


_adapters: list[ProgramAdapter] = []
_in_worker = False


def register_adapter(adapter: ProgramAdapter) -> None:
    """Add an adapter. In a worker that has already started, its start hook runs immediately."""
    _adapters.append(adapter)
    if _in_worker:
        adapter.on_worker_start()


def adapter_for(program: Any) -> ProgramAdapter | None:
    """The adapter that accepts this object, if any."""
    return next((adapter for adapter in _adapters if adapter.accepts(program)), None)


def default_adapter() -> ProgramAdapter | None:
    """Return the adapter for values that belong to no program, once its library has been imported."""
    return _adapters[0] if _adapters else None


def wrap_metric(app: App, metric: Callable[..., Any]) -> Callable[..., Any]:
    """Apply every adapter's metric wrapper."""
    for adapter in _adapters:
        metric = adapter.wrap_metric(app, metric)
    return metric


def is_worker_process() -> bool:
    """Return whether this process is a worker, as opposed to one that runs programs on its own threads."""
    return _in_worker


def run_worker_start_hooks() -> None:
    """Mark this process as a worker and run the hooks of the adapters registered so far."""
    global _in_worker
    _in_worker = True
    follow_threads()
    track_seeding()
    for adapter in _adapters:
        adapter.on_worker_start()
