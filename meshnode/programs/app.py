"""`App`: a user's programs, handlers, tools, metrics, LM and variables, loaded by name on every node.

    app = App()

    @app.program("reverse")              # a builder: called once per worker, returns the program
    def reverse():
        return lambda inputs, session=None: {"answer": inputs["text"][::-1]}

    temperature = app.variable("temperature", float, 0.7, ge=0.0, le=2.0)

A program may have a state, a JSON object through which an optimizer tunes it:

    {"instructions": "Name the module.", "demos": [{"answer": "json"}], "variables": {"warmth": 0.3}}

It receives the state through `load_state(state: dict)`, called once after the build, or an optional `state` argument.
Entries under "variables" override the shared values in its session, so a program that only reads variables needs
neither. Other keys are up to the program.

For programs with `init(session)` and `forward`, see `meshnode.workers.program_lifecycle`.

An `App` holds only declarations. Workers import it by its `location`; calls carry names, never code.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import sys
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from pathlib import Path
from types import MappingProxyType
from typing import Any, Literal, TypeAlias, cast, get_args

from meshnode.errors import AppError
from meshnode.programs.app_import import ignore_signal_handlers, load_module
from meshnode.programs.metric_labels import LABELS, Labels, with_labels
from meshnode.programs.roles import Ecosystem, Group, builders_of, group_of, leaves
from meshnode.programs.tasks.timeouts import ProgramTimeouts
from meshnode.programs.tools import Tool
from meshnode.state.variable_declarations import Variable, declare

Keeps: TypeAlias = Literal["nothing", "caller", "worker"]
KEEPS: tuple[Keeps, ...] = get_args(Keeps)

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]{0,127}")
_SHAPES = {
    "program": "no arguments: it is a builder, called once in each worker, that returns the program",
    "lm": "no arguments: it is a builder, called once in each worker, that returns the model",
    "handler": "two arguments: (args, context)",
    "metric": "two arguments: (example, prediction, trace=None)",
    "on_event": "two arguments: (payload, context)",
    "on_query": "two arguments: (payload, context)",
}


class App:
    """A set of declarations, with one namespace per kind. Nodes load it by its location, such as "app:app".

    Declaring raises AppError for an invalid or duplicate name, or a wrong function signature.

    Examples:
        >>> app = meshnode.App()
        >>> @app.lm
        ... def model():
        ...     return dspy.LM("mesh/gpt-4o-mini")
        >>> @app.program("qa")
        ... def qa():
        ...     return dspy.ChainOfThought("question -> answer")
        >>> list(app.programs)
        ['qa']
    """

    def __init__(self) -> None:
        self._programs: dict[str, Callable[[], Any]] = {}
        self._time_limits: dict[str, ProgramTimeouts] = {}
        self._repeatable: dict[str, bool] = {}
        self._keeps: dict[str, Keeps] = {}
        self._handlers: dict[str, Callable[[Any, Any], Any]] = {}
        self._event_listeners: dict[str, Callable[[Any, Any], Any]] = {}
        self._query_listeners: dict[str, Callable[[Any, Any], Any]] = {}
        self._tools: dict[str, Tool] = {}
        self._metrics: dict[str, Callable[..., float | bool]] = {}
        self._variables: dict[str, Variable[Any]] = {}
        self._ecosystems: dict[str, Group] = {}
        self._lm: Callable[[], Any] | None = None
        self._module: str = sys._getframe(1).f_globals.get("__name__", "__main__")
        self._loaded_from: str | None = None
        self._name: str | None = None  # the name of the notebook variable that holds the app

    def program[F: Callable[..., Any]](
        self,
        name: str,
        *,
        timeout_s: float | None = None,
        build_timeout_s: float | None = None,
        keeps: Keeps = "nothing",
        repeatable: bool = True,
    ) -> Callable[[F], F]:
        """Declare a program by its builder: a function without arguments that each worker calls once.

        The builder returns a sync or async callable `(inputs: dict, session=None) -> dict`, an object with
        `init(session)` and `forward`, or a `dspy.Module`.

        Args:
            name: the name by which commands and other nodes call it.
            timeout_s: the timeout of one run; defaults to the caller's.
            build_timeout_s: the timeout of the builder; defaults to 120.
            keeps: where a run's changes to the program persist. "nothing": each call gets a fresh copy. "caller":
                across that caller's calls (`dspy.Module` only). "worker": across all calls in a worker, for counters,
                caches and data too large to copy.
            repeatable: False for a program with side effects. A run then never repeats a finished example to detect an
                outage.

        Raises:
            AppError: the name is invalid or taken, an option is invalid, or the builder needs arguments.

        Examples:
            >>> app = meshnode.App()
            >>> @app.program("shout")
            ... def shout():
            ...     return lambda inputs: {"answer": inputs["text"].upper()}
            >>> with meshnode.connect(app=app) as mesh:
            ...     mesh.programs.call("shout", {"text": "hello"}).prediction
            {'answer': 'HELLO'}
        """
        if keeps not in KEEPS:
            raise AppError(f"program {name!r}: keeps={keeps!r}; expected one of {', '.join(map(repr, KEEPS))}")
        declared = ProgramTimeouts(timeout_s, build_timeout_s)
        declared.check(name)
        declare = self._declare("program", name, self._programs, arguments=0)
        self._time_limits[name] = declared
        self._keeps[name] = keeps
        self._repeatable[name] = repeatable
        return declare

    def handler[F: Callable[..., Any]](self, name: str) -> Callable[[F], F]:
        """Declare an `async (args, context)` handler for `node.call`. It runs on the node's loop and must not block."""
        if isinstance(name, str) and name.startswith("mesh."):
            raise AppError(f"handler {name!r}: names that begin with 'mesh.' are reserved; choose another")
        return self._declare("handler", name, self._handlers, arguments=2)

    def on_event[F: Callable[..., Any]](self, name: str) -> Callable[[F], F]:
        """Declare a listener for `node.events.send(name, payload)` of any node: `(payload, context)`, plain or async.

        It runs on the node's loop and never blocks.
        """
        return self._declare("on_event", name, self._event_listeners, arguments=2)

    def on_query[F: Callable[..., Any]](self, name: str) -> Callable[[F], F]:
        """Declare a `(payload, context)` responder for `node.events.query`. Returning None sends no response."""
        return self._declare("on_query", name, self._query_listeners, arguments=2)

    def metric[F: Callable[..., Any]](self, name: str, *, labels: Labels | None = None) -> Callable[[F], F]:
        """Declare a metric with DSPy's signature: `(example, prediction, trace=None) -> float | bool`.

        Args:
            name: the name to give as `--metric` or `metric=`.
            labels: the form in which the metric of a DSPy program gets the values of a data file. "typed": as objects
                of the signature's types. "written": as the file has them. Without the option, a run is refused if the
                two forms of a label differ.

        Raises:
            AppError: the name is invalid or taken, `labels` is invalid, or the function has another signature.

        Examples:
            >>> app = meshnode.App()
            >>> @app.metric("same_team", labels="typed")
            ... def same_team(example, prediction, trace=None):
            ...     return example.answer == prediction.answer
            >>> list(app.metrics)
            ['same_team']
        """
        if labels is not None and labels not in LABELS:
            raise AppError(f"metric {name!r}: labels={labels!r}; give 'typed' or 'written', or leave it out")
        declare = self._declare("metric", name, self._metrics, arguments=2)

        def take(function: F) -> F:
            self._metrics[name] = with_labels(declare(function), labels)
            return cast("F", self._metrics[name])

        return take

    def tool[F: Callable[..., Any]](self, function: F) -> F:
        """Declare a tool under the function's own name; its schema comes from its signature and docstring."""
        if not callable(function):
            raise AppError("@app.tool decorates a function; write it without parentheses")
        declared = Tool(function)
        self._add("tool", declared.name, self._tools, declared)
        return function

    def lm[F: Callable[..., Any]](self, builder: F) -> F:
        """Declare the app's language model by its builder: a function without arguments that each worker calls once."""
        if self._lm is not None and not self.is_interactive:
            raise AppError(
                f"@app.lm is declared twice ({_source_location(self._lm)} and {_source_location(builder)}); keep one"
            )
        _check_signature("lm", "lm", builder, 0)
        self._lm = builder
        return builder

    def variable[T](
        self,
        name: str,
        type: type[T] | str,  # noqa: A002 - the public surface names it so
        initial: T,
        *,
        ge: float | None = None,
        le: float | None = None,
        choices: Any = None,
        description: str = "",
    ) -> Variable[T]:
        """Declare a shared variable and return its declaration, which programs use to read it.

        Args:
            name: its name in the whole mesh.
            type: float, int, bool, str, dict, list, "choice" or "module".
            initial: its value until one is set.
            ge: the smallest number that is allowed.
            le: the largest number that is allowed.
            choices: the allowed values of a str or choice variable; for a module, a dict from each choice to its
                builder.
            description: what it means, for people.

        Raises:
            AppError: the name is taken, or the declaration is invalid.

        Examples:
            >>> app = meshnode.App()
            >>> temperature = app.variable("temperature", float, 0.7, ge=0.0, le=2.0)
            >>> with meshnode.variables_at("memory:", app=app) as variables:
            ...     variables.get("temperature")
            0.7
        """
        variable: Variable[T] = declare(name, type, initial, ge=ge, le=le, choices=choices, description=description)
        self._add("variable", name, self._variables, variable)
        return variable

    def add(self, ecosystem: Ecosystem) -> None:
        """Declare an ecosystem, which can be called and evaluated like a program.

        Programs that its roles refer to must be declared first.
        """
        if not isinstance(ecosystem, Ecosystem):
            raise AppError(f"app.add takes the result of meshnode.ecosystem(...), not a {type(ecosystem).__name__}")
        name, group = ecosystem.name, group_of(ecosystem)
        builders = dict(builders_of(ecosystem))
        for path, role in leaves(group):
            if role.program not in self._programs and role.program not in builders:
                known = ", ".join(sorted(self._programs)) or "none"
                raise AppError(f"{path}: no program {role.program!r} is declared above; available: {known}")
        if name in self._programs and name not in self._ecosystems:
            raise AppError(f"ecosystem {name!r}: a program with that name already exists; rename one")
        self._add("ecosystem", name, self._ecosystems, group)
        for path, builder in builders.items():
            self._add("role", path, self._programs, builder)

    @property
    def ecosystems(self) -> Mapping[str, Group]:
        """Ecosystems by name."""
        return self._newest(self._ecosystems, lambda app: app._ecosystems)

    @property
    def offered(self) -> frozenset[str]:
        """The names advertised to the mesh: programs and ecosystems, but not individual roles."""
        groups = self.ecosystems
        roles = {path for group in groups.values() for path, _ in leaves(group)}
        return frozenset({*self.programs, *groups} - roles)

    @property
    def programs(self) -> Mapping[str, Callable[[], Any]]:
        """Program builders by name. A role's builder is listed under its path, such as "inference.cache"."""
        return self._newest(self._programs, lambda app: app._programs)

    @property
    def time_limits(self) -> Mapping[str, ProgramTimeouts]:
        """Build and run timeouts by program name."""
        return self._newest(self._time_limits, lambda app: app._time_limits)

    @property
    def keeps(self) -> Mapping[str, Keeps]:
        """The `keeps` setting by program name."""
        return MappingProxyType(self._keeps)

    def is_repeatable(self, program: str) -> bool:
        """Return whether a run may repeat a finished example of this program."""
        return self._repeatable.get(program, True)

    @property
    def handlers(self) -> Mapping[str, Callable[[Any, Any], Any]]:
        """Handlers by name."""
        return self._latest_callbacks(self._handlers, lambda app: app._handlers)

    @property
    def event_listeners(self) -> Mapping[str, Callable[[Any, Any], Any]]:
        """Event listeners by event name."""
        return self._latest_callbacks(self._event_listeners, lambda app: app._event_listeners)

    @property
    def query_listeners(self) -> Mapping[str, Callable[[Any, Any], Any]]:
        """Query responders by query name."""
        return self._latest_callbacks(self._query_listeners, lambda app: app._query_listeners)

    @property
    def tools(self) -> Mapping[str, Tool]:
        """Tools by name."""
        return self._newest(self._tools, lambda app: app._tools)

    @property
    def metrics(self) -> Mapping[str, Callable[..., float | bool]]:
        """Metrics by name."""
        return self._newest(self._metrics, lambda app: app._metrics)

    @property
    def variables(self) -> Mapping[str, Variable[Any]]:
        """Declared variables by name."""
        return MappingProxyType(self._variables)

    @property
    def lm_builder(self) -> Callable[[], Any] | None:
        """The language model's builder, if declared."""
        return self._successor()._lm or self._lm

    @property
    def location(self) -> str | None:
        """The import location for `load_app`: "module:attr" or "/path/file.py:attr".

        None if the app was created in a notebook, a shell or a function.
        """
        if self._loaded_from is not None:
            return self._loaded_from
        module = sys.modules.get(self._module)
        attribute = next((name for name, value in vars(module).items() if value is self), None) if module else None
        if module is None or attribute is None:
            return None
        spec = module.__spec__
        if spec is not None:
            return f"{spec.name}:{attribute}"
        file = getattr(module, "__file__", None)
        return f"{Path(file).resolve()}:{attribute}" if file and Path(file).is_file() else None

    def _declare[F: Callable[..., Any]](
        self, kind: str, name: str, known: dict[str, Any], *, arguments: int
    ) -> Callable[[F], F]:
        if not isinstance(name, str):
            raise AppError(f'@app.{kind} needs a name; write @app.{kind}("{getattr(name, "__name__", "name")}")')

        def take(function: F) -> F:
            _check_signature(kind, name, function, arguments)
            self._add(kind, name, known, function)
            return function

        return take

    def _add(self, kind: str, name: str, known: dict[str, Any], value: Any) -> None:
        if not _NAME.fullmatch(name):
            raise AppError(
                f"{kind} {name!r}: a name must be a letter followed by at most 127 letters, digits, '_', '.' or '-'"
            )
        if name in known and not self.is_interactive:
            places = " and ".join(filter(None, (_source_location(known[name]), _source_location(value))))
            raise AppError(f"{kind} {name!r} is declared twice{f' ({places})' if places else ''}; rename one")
        known[name] = value

    # Notebook cells are rerun, so the latest declaration wins, even in a running mesh or if the cell recreates the app.

    @property
    def is_interactive(self) -> bool:
        """Whether the app was created in a notebook or shell, where redeclaring is allowed."""
        main = sys.modules.get("__main__")
        return self._module == "__main__" and not hasattr(main, "__file__")

    def _successor(self) -> App:
        if not self.is_interactive:
            return self
        names = vars(sys.modules["__main__"])
        if self._name is None:
            self._name = next((name for name, value in list(names.items()) if value is self), None)
        found = names.get(self._name or "")
        return found if isinstance(found, App) else self

    def _newest[T](self, own: dict[str, T], of: Callable[[App], dict[str, T]]) -> Mapping[str, T]:
        successor = self._successor()
        return MappingProxyType(own if successor is self else {**own, **of(successor)})

    def _latest_callbacks[F: Callable[..., Any]](
        self, own: dict[str, F], of: Callable[[App], dict[str, F]]
    ) -> Mapping[str, F]:
        """Return callbacks that resolve to the latest declaration at call time."""
        if not self.is_interactive:
            return MappingProxyType(own)

        def find(name: str) -> Any:
            return lambda *args: self._newest(own, of)[name](*args)

        return MappingProxyType({name: find(name) for name in self._newest(own, of)})


def load_app(location: str, folder: Path | None = None) -> App:
    """Load the app at "module:attr" or "path/to/file.py:attr", relative to `folder` (default: the current one).

    Raises AppError if it is missing, is not an App or fails to import. This blocks; prefer `load_app_aside` in async
    code.
    """
    if _runs_a_loop():
        return _load_in_thread(location, folder).result()
    module_name, colon, attribute = location.rpartition(":")
    if not colon or not module_name or not attribute:
        raise AppError(f"app {location!r}: write MODULE:ATTR, for example {_likely_meant(location)}")
    directory = str(folder or os.getcwd())
    if directory not in sys.path:
        sys.path.insert(0, directory)
    module = load_module(location, module_name, folder)
    found: Any = module
    for part in attribute.split("."):
        if not hasattr(found, part):
            apps = [f"{module_name}:{name}" for name, value in vars(module).items() if isinstance(value, App)]
            hint = f"did you mean {' or '.join(apps)}?" if apps else "it defines no App; write `app = meshnode.App()`"
            raise AppError(f"app {location!r}: {module_name} has no attribute {attribute!r}; {hint}")
        found = getattr(found, part)
    if not isinstance(found, App):
        what = f"expected a meshnode.App, got {type(found).__name__}"
        raise AppError(f"app {location!r}: {what}; `meshnode init DIR` creates an example app")
    found._loaded_from = location
    return found


def check_app(given: Any) -> None:
    """Raise AppError unless the value is an App, a location or None."""
    if given is None or isinstance(given, App | str):
        return
    apps = [name for name, value in vars(given).items() if isinstance(value, App)] if inspect.ismodule(given) else []
    what = f"{given.__name__}.{apps[0]}" if apps else "a meshnode.App or its location: 'app:app'"
    raise AppError(f"app is a {type(given).__name__}; pass {what}")


def _likely_meant(location: str) -> str:
    if ":" in location or not location:
        return "app:app"
    if location.endswith(".py") or "." not in location:
        return f"{location}:app"
    return ":".join(location.rsplit(".", 1))


async def load_app_aside(location: str, folder: Path | None = None) -> App:
    """Run `load_app` in a thread, without blocking the event loop."""
    return await asyncio.wrap_future(_load_in_thread(location, folder))


def _runs_a_loop() -> bool:
    asyncio = sys.modules.get("asyncio")
    return asyncio is not None and asyncio._get_running_loop() is not None


def _load_in_thread(location: str, folder: Path | None) -> Future[App]:
    """Load an app in a thread with no running loop, because the import may start one."""
    loaded: Future[App] = Future()

    def load() -> None:
        own = asyncio.new_event_loop()
        asyncio.set_event_loop(own)  # like the main thread, for `get_event_loop()` and `nest_asyncio.apply()`
        try:
            with ignore_signal_handlers():
                app = load_app(location, folder)
        except BaseException as error:
            loaded.set_exception(error)
        else:
            loaded.set_result(app)
        finally:
            own.close()

    loaded.set_running_or_notify_cancel()  # an import cannot be cancelled
    threading.Thread(target=load, name="load-app", daemon=False).start()  # app threads inherit daemon=False
    return loaded


def _source_location(value: Any) -> str:
    function = getattr(value, "function", value)  # unwrap a Tool
    code = getattr(inspect.unwrap(function) if callable(function) else function, "__code__", None)
    return f"{Path(code.co_filename).name}:{code.co_firstlineno}" if code is not None else ""


def _check_signature(kind: str, name: str, function: Callable[..., Any], arguments: int) -> None:
    if not callable(function):
        raise AppError(f"{kind} {name!r}: declare a function, not a {type(function).__name__}")
    try:
        signature = inspect.signature(function)
    except TypeError, ValueError:
        return  # a builtin without a signature
    try:
        signature.bind(*[None] * arguments)
    except TypeError:
        place = _source_location(function)
        at = f" ({place})" if place else ""
        raise AppError(f"{kind} {name!r}{at}: the function must take {_SHAPES[kind]}") from None
