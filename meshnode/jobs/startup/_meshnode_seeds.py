"""Seeds `random` and NumPy from the job's seed.

Every generator and child process gets a seed of its own, so they stay as independent as they are outside a job.
A seed only takes the place of the system's entropy: a state that the script has set or inherited stays.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import random
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from _meshnode_callers import current  # type: ignore[import-not-found] # top-level in a job
from _meshnode_hooks import when_imported, wrap  # type: ignore[import-not-found] # top-level in a job
from _meshnode_notes import FOLDER, note, recorded  # type: ignore[import-not-found] # top-level in a job
from _meshnode_shell import for_child  # type: ignore[import-not-found] # top-level in a job

SEED = "_MESHNODE_JOB_SEED"
PROCESS = "_MESHNODE_JOB_PROCESS"  # this process's path in the job's process tree
_UNSEEDED = ("tempfile", "multiprocessing")  # they need names that no earlier attempt has used
_WORKER = re.compile(r"from multiprocessing\.|--multiprocessing-fork|\bloky\.backend")  # renamed in `_bootstrap`

_counters: dict[tuple[str, str], Iterator[int]] = {}
_seeded: dict[str, object] = {}  # the state in which this process has left each module's global generator


def _next_name(kind: str) -> str:
    """Return a new name for a generator or child process, which is the same in every attempt."""
    key = current().name, kind
    return f"{os.environ.get(PROCESS, '')[-500:]}{key[0]}>{kind}{next(_counters.setdefault(key, itertools.count()))}"


def next_site(kind: str) -> str:
    """Return a short name for the running caller's next choice of a kind, which is the same in every attempt."""
    return _hash(_next_name(kind))


def _hash(text: str) -> str:
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=8).hexdigest()


def _command() -> list[str]:
    with suppress(OSError), open("/proc/self/cmdline", errors="replace") as file:
        return file.read().split("\0")[1:]
    return getattr(sys, "orig_argv", ["", *sys.argv])[1:]


def _name_process() -> None:
    """Tell apart the processes that inherit one name, such as those of a shell script.

    They are numbered as they start. Concurrent ones start in any order, so a command first tries its earlier numbers.
    """
    inherited, command = os.environ.get(PROCESS, ""), " ".join(_command())
    if _WORKER.search(command):
        if "resource_tracker" in command:
            return
        inherited, command = f"{inherited}#worker", ""
    site = _hash(f"{inherited} {command.replace(os.getcwd(), '').replace(os.environ.get('TMPDIR', ''), '')}")
    numbers = recorded("seed").get(site, [])
    # Release 7b1e5c0 gave them all one seed. With its responses, the first run of each script keeps that seed.
    script = os.path.basename(sys.argv[0]) if "legacy" in recorded("seed") else ""
    for number in itertools.chain(numbers, itertools.count()):
        name = f"{inherited}#{script}{number}" if number else inherited
        with suppress(FileExistsError):
            os.mkdir(os.path.join(os.environ[FOLDER], _hash(f"{name} {script}")))
            os.environ[PROCESS] = name
            if number not in numbers:
                note("choice", "seed", site, number)
            return


def _generator(name: str) -> random.Random:
    return random.Random(f"{os.environ.get(SEED)} {name}")


def _state(name: str) -> object:
    if name == "random":
        return random.getstate()
    state = sys.modules[name].get_state(legacy=False)["state"]
    return bytes(state.get("key", b"")), state.get("pos")


def _seed(name: str) -> None:
    """Seed the global generator of `random` or `numpy.random`."""
    suffix, bits = ("", 128) if name == "random" else (" numpy", 32)
    sys.modules[name].seed(_generator(os.environ.get(PROCESS, "") + suffix).getrandbits(bits))
    _seeded[name] = _state(name)


def _seed_numpy(module: Any) -> None:
    _seed("numpy.random")
    # The source of entropy for `default_rng()`, `RandomState()` and every other unseeded generator.
    if hasattr(module, "bit_generator"):
        module.bit_generator.randbits = lambda bits: _generator(_next_name("numpy")).getrandbits(bits)


def _init_random(init: Callable[..., None], generator: random.Random, x: Any = None) -> None:
    if x is None and type(generator) is random.Random:
        module = sys._getframe(2).f_globals.get("__name__", "")
        if module.partition(".")[0] not in _UNSEEDED:
            x = _generator(_next_name(module)).getrandbits(128)
    init(generator, x)


def _bootstrap(bootstrap: Callable[..., Any], process: Any, *args: Any, **kwargs: Any) -> Any:
    """Name a worker after its position, since workers start in any order. It has already imported the script."""
    parent = re.sub(r"#worker[^>]*", "", os.environ.get(PROCESS, ""))
    os.environ[PROCESS] = f"{parent}>{process._identity}"
    for name in [name for name, state in _seeded.items() if _state(name) == state]:
        _seed(name)
    return bootstrap(process, *args, **kwargs)


def _popen(init: Callable[..., None], process: Any, *args: Any, **options: Any) -> None:
    environment = os.environ if options.get("env") is None else options["env"]
    if len(args) <= 10 and not any(isinstance(name, bytes) for name in environment):  # `env` is the eleventh
        # The child may be another interpreter, which finds the hooks only through its variables.
        ours = {name: value for name, value in os.environ.items() if name.startswith("_MESHNODE_JOB")}
        own = os.fsdecode(environment.get("PYTHONPATH", ""))
        path = os.pathsep.join(dict.fromkeys([os.path.dirname(__file__), *(own.split(os.pathsep) if own else ())]))
        added = {**for_child(environment), "PYTHONPATH": path, PROCESS: _next_name("process")}
        options["env"] = {**ours, **environment, **added}
    init(process, *args, **options)


def _after_fork() -> None:
    os.environ[PROCESS] = _next_name("fork")
    _seeded.clear()
    _seed("random")  # Python reseeds only this one


def install() -> None:
    """Seed this process, and arrange for the seeds of later generators and processes."""
    with suppress(KeyError, OSError):
        _name_process()
    _seed("random")
    when_imported("numpy.random", _seed_numpy)
    wrap("random", "Random.__init__", _init_random)
    wrap("multiprocessing.process", "BaseProcess._bootstrap", _bootstrap)
    wrap("subprocess", "Popen.__init__", _popen)
    os.register_at_fork(after_in_parent=lambda: _next_name("fork"), after_in_child=_after_fork)
