"""Compares what a program depends on in the script and in a worker, which imports it without its main block.

A snapshot has a digest of each global, environment variable and project file that some code names, directly or through
the user's other code. A worker declines a task whose snapshot differs from its own, and the script then runs it itself.
Outside a job, one local worker is asked beforehand (`meshnode.node.features.script_check`), and files are left out.
What the script's own threads have built is used only while its snapshot stays the same.
"""

from __future__ import annotations

import asyncio
import dis
import functools
import json
import operator
import os
import re
import sys
import time
import types
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from contextvars import Context
from hashlib import blake2b, file_digest
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias
from weakref import WeakKeyDictionary

from meshnode.errors import UnknownMethod
from meshnode.programs.adapters import is_worker_process
from meshnode.programs.app import App
from meshnode.programs.app_import import MAIN_AGAIN
from meshnode.programs.isolation.program_copies import is_user_module
from meshnode.programs.referenced_globals import names_in

#: Set in a script's workers, as JSON: a job's `argv`, and `of_host`, the variables in which hosts may differ.
WORKER_VARIABLE = "_MESHNODE_JOB_WORKER"
SETTINGS = "settings"
LM = "language model"
TOOLS = "tools"  # subjects, like "program NAME" and "metric NAME"
BULK_ITEMS = 1000
SLOW_BULK_S = 0.02  # a collection that takes longer to read is not read for every call
BULK_SHARE = 0.01  # of the time, to read it again
LIBRARY_DEPTH = 3  # how far the objects of libraries are followed

#: Digests, by the description of what they cover.
Snapshot: TypeAlias = dict[str, bytes]

_OPAQUE = re.compile(r"_?(os|io|logging|structlog|loguru|thread(ing)?|queue|asyncio|concurrent|meshnode)\b")
_VOLATILE = frozenset({"history", "stage"})  # DSPy's records of calls, and its random ids
_READS_FILES = re.compile(r"open|read_\w+|listdir|r?glob|iterdir")
_at_import: dict[str, Snapshot] = {}
_at_build: WeakKeyDictionary[App, dict[str, Snapshot]] = WeakKeyDictionary()
_accepted: set[tuple[str, str, bytes | None]] = set()


class _Bulk(NamedTuple):
    """The digest of a large collection. pending: the code that it refers to. until: when calls stop reusing it."""

    value: Any
    length: int
    digest: str
    pending: dict[str, Any]
    until: float


_slow_bulk: dict[int, _Bulk] = {}


def adopt_arguments() -> None:
    """In a job's worker, take on the script's command line."""
    sys.argv = _worker_settings().get("argv") or sys.argv


def record_import(app: App) -> None:
    """In a script's worker, take the snapshots before any task has changed something."""
    if _worker_settings():
        _at_import.update(snapshots(app, app.programs) | {TOOLS: snapshot(app, TOOLS)})


def snapshots(app: App, programs: Iterable[str]) -> dict[str, Snapshot]:
    """Return the snapshots that a run of these programs may need, by subject. Blocks."""
    subjects = [SETTINGS, *(f"program {name}" for name in programs), *(f"metric {name}" for name in app.metrics)]
    return {subject: snapshot(app, subject) for subject in subjects}


def record_build(app: App, subject: str) -> Callable[[], bool]:
    """Call after a builder, which may set globals. The result returns whether that build may still be used. Blocks."""
    if is_worker_process():
        return lambda: True
    known = _at_build.setdefault(app, {})
    taken = known.get(subject) or known.setdefault(subject, _build_snapshot(app, subject, is_for_call=False))
    return lambda: known.get(subject) is taken


async def expire_builds(app: App, programs: Iterable[str], *, is_for_call: bool) -> None:
    """Make this process build these programs and the app's model again, if something that they read has changed."""
    known = _at_build.get(app, {})
    for subject in known.keys() & {LM, *(f"program {name}" for name in programs)}:
        if await asyncio.to_thread(_build_snapshot, app, subject, is_for_call=is_for_call) != known.get(subject):
            known.pop(subject, None)


def _build_snapshot(app: App, subject: str, *, is_for_call: bool) -> Snapshot:
    take = functools.partial(snapshot, app, is_for_call=is_for_call)
    return Context().run(lambda: take(subject) | take(SETTINGS))  # no task sees `dspy.context`


def require_same(app: App, subject: str, wanted: Snapshot | None) -> None:
    """Raise UnknownMethod if there is a `difference`."""
    if wanted is not None and (found := difference(app, subject, wanted)):
        raise UnknownMethod(found)


def difference(app: App, subject: str, wanted: Snapshot) -> str:
    """In a script's worker, name a value of the script that neither is nor once was the one here, or return ""."""
    if (own := _at_import.get(subject)) is None or own == wanted:
        return ""
    of_host = {f"the environment variable {name}" for name in _worker_settings()["of_host"]}
    current = functools.cache(lambda: snapshot(app, subject))  # a builder may have set globals
    for name in sorted((own.keys() | wanted.keys()) - of_host):
        if (digest := wanted.get(name)) != own.get(name) and (subject, name, digest) not in _accepted:
            if digest != current().get(name):
                return f"{name} differs on the workers, which skip the script's main block; set it outside"
            _accepted.add((subject, name, digest))
    return ""


def snapshot(app: App, subject: str, *, is_for_call: bool = False) -> Snapshot:
    """Return this process's snapshot of one subject. Blocks.

    is_for_call: a change inside a very large collection may be missed for a while, unless it changes the length.
    """
    for key, known in _slow_bulk.copy().items():
        if not is_for_call or known.until < time.monotonic():
            _slow_bulk.pop(key, None)
    kind, _, name = subject.partition(" ")
    start = (app.metrics if kind == "metric" else app.programs).get(name)
    walk = _Walk(str(getattr(start, "__module__", "")).partition(".")[0])
    if subject == SETTINGS:
        settings = getattr(sys.modules.get("dspy"), "settings", {}).copy()
        built_in = getattr(sys.modules.get("dspy.dsp.utils.settings"), "DEFAULT_CONFIG", ())
        compared = ("adapter", "rm") if app.lm_builder else ("adapter", "rm", "lm")
        names = [one for one in compared if settings.get(one) is not None]
        names += [one for one in settings if one not in built_in and not one.startswith("_")]
        return walk.run({f"dspy.settings.{one}": settings[one] for one in names})
    tools, modules = [one.function for one in app.tools.values()], [one.modules for one in app.variables.values()]
    if subject == TOOLS:
        return walk.run({"a tool": tools})
    return walk.run({f"the {subject}": start if kind == "metric" else [start, app.lm_builder, tools, modules]})


class _Walk:
    """Takes one snapshot. package: counts as the user's code even if it is installed."""

    def __init__(self, package: str) -> None:
        self._package = package
        folder = os.environ.get("_MESHNODE_JOB_FOLDER")
        self._folder = os.path.realpath(folder) if folder else ""  # a walk of "" finds no file
        gateway = os.environ.get("_MESHNODE_JOB_GATEWAY", "").split("/")[2:]  # its address and key
        self._own_strings = [self._folder, *gateway, MAIN_AGAIN, "__main__"]
        self._pending: dict[str, Any] = {}
        self._strings: set[str] = set()
        self._names: set[str] = set()

    def run(self, starts: dict[str, Any]) -> Snapshot:
        found, self._pending = {}, starts
        while self._pending:
            name, value = self._pending.popitem()
            if name not in found:
                found[name] = self._digest(value)
        for name in self._strings & set(os.environ):  # a lookup would fail for a lone surrogate
            found[f"the environment variable {name}"] = self._digest(os.environ[name])
        if self._names & {"argv", "parse_args", "parse_known_args"}:
            found["the command line"] = self._digest(sys.argv[1:])
        for path in self._files():
            found["the working directory"] = self._digest(os.getcwd())
            with suppress(OSError):
                status = os.stat(file := os.path.join(self._folder, path))
                found[f"the file {path!a}"] = _file_digest(file, status.st_size, status.st_ctime_ns)
        return dict(sorted(found.items()))

    def _files(self) -> list[str]:
        """Return the files that strings name, by a part of their path or their type. If code reads others, all."""
        words, paths = {word.lstrip("*") for text in self._strings for word in text.split("/")} - {""}, list[str]()
        for folder, folders, files in os.walk(self._folder):
            folders[:] = [one for one in folders if one in words or not one.startswith((".", "__pycache__"))]
            paths += (os.path.join(folder, one)[len(self._folder) + 1 :] for one in files)
        named = [path for path in paths if not words.isdisjoint((*path.split("/"), os.path.splitext(path)[1]))]
        return named or (paths if any(map(_READS_FILES.fullmatch, self._names)) else [])

    def _digest(self, value: Any) -> bytes:
        try:
            return self._hash(self._describe(value, {}, LIBRARY_DEPTH))
        except Exception:  # users' objects may raise anything, and then count as different
            return os.urandom(8)

    def _hash(self, text: str) -> bytes:
        for own in self._own_strings:
            text = text.replace(own, "")
        return blake2b(text.encode(errors="surrogatepass"), digest_size=8).digest()

    def _describe(self, value: Any, seen: dict[int, tuple[int, Any]], depth: int) -> str:
        """seen: numbers the objects so far, and holds them so that their ids are not reused."""
        if isinstance(value, str | Path) and type(value).__module__.startswith(("builtins", "pathlib")):
            self._strings.add(str(value)[:4096].replace(self._folder, ""))
            return repr(value)
        if value is None or type(value) in (bool, int, float, bytes):
            return repr(value)
        if id(value) in seen:
            return f"#{seen[id(value)][0]}"
        is_collection = type(value) in (list, tuple, dict, set, frozenset) or hasattr(type(value), "__array__")
        if is_collection and operator.length_hint(value) > BULK_ITEMS:
            return self._describe_bulk(value, seen, depth)
        return self._describe_parts(value, seen, depth)

    def _describe_bulk(self, value: Any, seen: dict[int, tuple[int, Any]], depth: int) -> str:
        known = _slow_bulk.get(id(value))
        if known is None or known.length != len(value):
            began_s = time.thread_time()
            inner = _Walk(self._package)
            try:
                text = json.dumps(value)
            except TypeError, ValueError:
                text = inner._describe_parts(value, dict(seen), depth)
            digest = self._hash(text).hex()
            took_s = time.thread_time() - began_s
            known = _Bulk(value, len(value), digest, inner._pending, time.monotonic() + took_s / BULK_SHARE)
            if took_s > SLOW_BULK_S:
                _slow_bulk[id(value)] = known
        self._pending |= known.pending
        return known.digest

    def _describe_parts(self, value: Any, seen: dict[int, tuple[int, Any]], depth: int) -> str:
        module = type(value).__module__
        if _OPAQUE.match(module):  # not even its class counts, since a worker has its own loggers and streams
            return "opaque"
        if module != "builtins" and not self._is_users(module) and not isinstance(value, type | Mapping):
            depth -= 1
        if depth >= 0 and not isinstance(value, tuple | frozenset):  # Python shares equal constants at will
            seen[id(value)] = len(seen), value
        parts = () if depth < 0 else self._parts(value)
        texts = [self._describe(part, seen, depth) for part in parts]
        return f"{type(value).__name__}({','.join(sorted(texts) if isinstance(value, set | frozenset) else texts)})"

    def _parts(self, value: Any) -> Iterator[Any]:
        """Yield what a value consists of. The code and the globals that it refers to get digests of their own."""
        if is_users := self._is_users(type(value).__module__):
            self._add_class(type(value))
        if isinstance(value, type):
            self._add_class(value)
            yield f"{value.__qualname__} {value.__doc__} {getattr(value, '__pydantic_fields__', '')}".encode()
        elif isinstance(value, types.FunctionType) and self._is_users(value.__globals__.get("__name__", "")):
            self._names |= (names := names_in(value.__code__))
            self._add_globals(value.__globals__, _globals_in(value.__code__), names)
            for name in names & sys.modules.keys() - value.__globals__.keys():  # it may import them itself
                self._add_module(sys.modules[name], names)
            yield from (value.__code__, value.__defaults__, value.__kwdefaults__, vars(value))
            yield [cell.cell_contents for cell in value.__closure__ or ()]
        elif isinstance(value, types.CodeType):
            yield from (value.co_code, " ".join(value.co_names).encode(), value.co_consts)
        elif isinstance(value, functools.partial):
            yield from (value.func, value.args, value.keywords)
        elif isinstance(value, types.MethodType | property):
            yield value.fget if isinstance(value, property) else (value.__func__, value.__self__)
        elif isinstance(value, types.ModuleType):
            yield value.__name__.encode()
        elif isinstance(value, Mapping | list | tuple | set | frozenset | deque):
            yield from list(value.items() if isinstance(value, Mapping) else value)
        elif isinstance(value, types.FunctionType | classmethod | staticmethod) or hasattr(type(value), "cache_info"):
            yield getattr(value, "__wrapped__", None) or value.__qualname__.encode()
        elif hasattr(type(value), "__array_interface__") and getattr(value, "dtype", None) != "O":
            yield getattr(value, "shape", None), blake2b(value.tobytes()).digest()
        elif export := next((one for one in ("tolist", "to_dict", "toDict") if hasattr(type(value), one)), None):
            yield getattr(value, export)()  # tensors, tables and DSPy's examples
        elif fields := getattr(value, "__dict__", None):
            kept = sorted(name for name in fields.keys() - _VOLATILE if is_users or not name.startswith("_"))
            yield from ((name.encode(), fields[name]) for name in kept)
        elif is_users and hasattr(value, "__slots__"):
            yield from (getattr(value, name, None) for name in value.__slots__)
        else:
            yield re.sub(r" at 0x\w+", "", repr(value)).encode()

    def _add_class(self, kind: type) -> None:
        for base in (one for one in kind.__mro__ if self._is_users(one.__module__)):
            for name, member in list(vars(base).items()):
                is_method = isinstance(member, types.FunctionType) and name != "__annotate_func__"  # a generated one
                if is_method or not name.startswith(("__", "_abc_")):
                    self._pending[_label(base.__module__, f"{base.__qualname__}.{name}")] = member

    def _add_globals(self, namespace: dict[str, Any], read: frozenset[str], names: frozenset[str]) -> None:
        for name in read & namespace.keys() - {"__file__", "__name__"}:
            value = self._pending[_label(namespace["__name__"], name)] = namespace[name]
            self._add_module(value, names - {name})

    def _add_module(self, module: Any, names: frozenset[str]) -> None:
        if isinstance(module, types.ModuleType) and self._is_users(module.__name__):
            self._add_globals(vars(module), names, names)

    def _is_users(self, module: str) -> bool:
        package = module.partition(".")[0]
        return package != "dspy" and (package == self._package or is_user_module(module))


def _label(module: str, name: str) -> str:
    return f"the variable {name}" if module in ("__main__", MAIN_AGAIN) else f"the variable {module}.{name}"


@functools.lru_cache(4096)
def _globals_in(code: types.CodeType) -> frozenset[str]:
    """Unlike `names_in`, this omits attributes, whose names the main block often has as variables."""
    read = {step.argval for step in dis.get_instructions(code) if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")}
    named = [one for one in code.co_consts if isinstance(one, str) and "globals" in read]
    return frozenset(read).union(named, *(_globals_in(one) for one in code.co_consts if type(one) is types.CodeType))


@functools.lru_cache(1 << 16)
def _file_digest(path: str, size: int, _changed_ns: int) -> bytes:
    with open(path if size else os.devnull, "rb") as file:  # a pipe would block
        return file_digest(file, "sha256").digest()[:8]


def _worker_settings() -> dict[str, list[str]]:
    return dict(json.loads(os.environ.get(WORKER_VARIABLE, "{}")))
