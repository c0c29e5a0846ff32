"""Shared fixtures, environment isolation and xdist scheduling."""

from __future__ import annotations

import fcntl
import gc
import os
import random
import signal
import sys
import tempfile
import uuid
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from channels.rng import chance
from meshnode.core.logs import log_as_a_library
from tests.support import forked_workers, private_network
from tests.support.node_logs import NODE_LOGS
from tests.support.redis_server import RedisServer, need_redis

# Tests allocate many long-lived objects, so the default threshold wastes time on collections.
gc.set_threshold(50_000, 20)

# No time limits: a busy machine can delay any example. Every run draws the same examples unless EXAMPLES is set.
_untimed = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
if "EXAMPLES" in os.environ:
    settings.register_profile("meshnode", _untimed, max_examples=int(os.environ["EXAMPLES"]), derandomize=False)
else:
    settings.register_profile("meshnode", _untimed, max_examples=50, derandomize=True, database=None)
    # Hypothesis also draws the literals of the project's imported modules, which depend on what a worker ran before.
    with suppress(ImportError):  # older versions do not
        from hypothesis.internal.conjecture import providers

        providers._get_local_constants = lambda: providers._local_constants
settings.load_profile("meshnode")

# Ignore the developer's configuration file. Subprocesses inherit this.
os.environ["MESHNODE_CONFIG_FILE"] = ""

# Hide the developer's saved mesh and cluster, and the nodes of other pytest workers, which `connect()` would join.
_state_dir = tempfile.TemporaryDirectory(prefix="mn-", ignore_cleanup_errors=True)
os.environ["XDG_STATE_HOME"] = _state_dir.name
os.environ.pop("MESHNODE_MESH_DIR", None)
os.environ.pop("MESHNODE_SEEDS", None)
# Records are also read from here.
os.environ["XDG_RUNTIME_DIR"] = _state_dir.name

# Put stored runs and the socket directories of killed nodes in a temporary directory that is removed at exit. pytest's
# own temporary directories stay available for inspection.
if "MESHNODE_RUNS" not in os.environ:
    _runtime_dir = tempfile.TemporaryDirectory(prefix="mn-", ignore_cleanup_errors=True)
    os.environ["MESHNODE_RUNS"] = f"sqlite:///{_runtime_dir.name}/runs.db"
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", tempfile.gettempdir())
    os.environ["TMPDIR"] = tempfile.tempdir = _runtime_dir.name
elif "PYTEST_XDIST_WORKER" in os.environ:  # or a test would find the runs, and wait for the locks, of other workers
    _runtime_dir = tempfile.TemporaryDirectory(prefix="mn-", ignore_cleanup_errors=True)
    os.environ["MESHNODE_RUNS"] = f"sqlite:///{_runtime_dir.name}/runs.db"

# Configure logging as an embedding program would. Otherwise the first test to capture structlog records without a node
# would install structlog's defaults, and later records would not reach `caplog`.
log_as_a_library()

# Background jobs start with SIGINT ignored, which the subprocesses that tests interrupt would inherit.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

forked_workers.install()

#: The folders whose nodes fork their workers from a server, to save the imports. Others start new interpreters.
FORKING = ("tests/meshnode/", "tests/examples/", "tests/docs/", "tests/compatibility/", "tests/acceptance/")
#: The folders of long scenarios, all of which count as slow.
SCENARIOS = ("tests/acceptance/", "tests/netns/")
#: The folders whose tests start nodes as processes.
MULTI_PROCESS = {"e2e", "netns", "faults", "browser"}
#: These tests share nodes that take seconds to import DSPy, so they run on one xdist worker.
DSPY = "tests/meshnode/integrations/dspy/"
#: These have nodes of their own, and take as long as all other DSPy tests together.
AS_ALONE = f"{DSPY}as_alone/"
#: The tests that import the provider SDKs (tests/support/lazy.py) share a worker for the same reason.
GATEWAY = "tests/meshnode/gateway/"
OTHER_SDK_USERS = ("tests/meshnode/models/test_two_hosts.py", "tests/meshnode/models/translation/test_streams.py")
#: Directories with few but slow tests. They start first to avoid a long tail; the rest are ordered by test count, as
#: xdist does by default.
LONG = (
    DSPY,
    GATEWAY,
    "tests/acceptance/runs/",
    *(
        f"tests/acceptance/test_{name}.py"
        for name in ("replay", "demo", "runs_dashboard", "rolling_upgrade", "job_checkpoints")
    ),
    "tests/meshnode/optimization/demos/",
    "tests/compatibility/",
    "tests/netns/",
    "tests/acceptance/test_disturbed_run.py",  # its rows time out after 8 s, so it follows the tests that fill the CPU
    "tests/e2e/",
    "tests/examples/",
    "tests/meshnode/cli/",
    "tests/meshnode/workers/",
    "tests/simulation/",
)
#: Directories whose tests are short and never wait. They run last, so that no core is idle at the end.
SHORT = ("tests/consensus/", "tests/meshnode/core/", "tests/meshnode/evaluation/datasets/", "tests/meshnode/storage/")
#: Of a matrix, `make acceptance` runs every third slow case.
MATRIX_STEP = 3


def unit_of(nodeid: str) -> str:
    """Return the scheduling unit of a test under `--dist loadfile`."""
    if nodeid.startswith(OTHER_SDK_USERS):
        return GATEWAY
    file = nodeid.partition("::")[0]
    return next((folder for folder in (AS_ALONE, DSPY, GATEWAY) if file.startswith(folder)), file)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(config: pytest.Config, specs: list[Any]) -> None:
    """Give each worker a network of its own. Where that is impossible, only `tests.support.ports` separates them."""
    if reason := private_network.obstacle():
        config.get_terminal_writer().line(f"the workers share the ephemeral ports: {reason}", yellow=True)
        return
    for spec in specs:
        spec.python = private_network.interpreter()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Schedule by `unit_of`, in collection order."""
    if config.getoption("dist") != "loadfile":
        return None
    from xdist.scheduler import LoadFileScheduling  # type: ignore[import-untyped]  # it ships no types

    config.option.loadscopereorder = False
    scheduler = LoadFileScheduling(config, log)
    scheduler._split_scope = unit_of
    return scheduler


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Any, Any]:
    """Let one xdist worker at a time import each file, so that the others reuse its bytecode.

    In a fresh clone, compiling the tests and their dependencies takes most of the collection time.
    """
    descriptor = os.open(collector.path, os.O_RDONLY)
    try:
        if "PYTEST_XDIST_WORKER" in os.environ:
            with suppress(OSError):  # NFS cannot lock a read-only descriptor
                fcntl.flock(descriptor, fcntl.LOCK_EX)
        return (yield)
    finally:
        os.close(descriptor)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, Any, Any]:
    """Exclude the collected tests and their libraries from garbage collection."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def _defer_cases(items: list[pytest.Item]) -> None:
    """Apply the markers `sweep` and `matrix`, which leave most cases of a test to a later target."""
    sweeps = set()
    slow_cases: Counter[str] = Counter()
    for item in items:
        function = item.nodeid.partition("[")[0]
        if item.get_closest_marker("sweep"):
            if function in sweeps:
                item.add_marker(pytest.mark.slow)
            sweeps.add(function)
        if item.get_closest_marker("matrix") and item.get_closest_marker("slow"):
            if slow_cases[function] % MATRIX_STEP:
                item.add_marker(pytest.mark.exhaustive)
            slow_cases[function] += 1


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    _defer_cases(items)
    for item in items:
        if item.nodeid.startswith(SCENARIOS):
            item.add_marker(pytest.mark.slow)
        # A generous timeout; each wait also has its own deadline.
        if MULTI_PROCESS & set(item.path.parts) and item.get_closest_marker("timeout") is None:
            item.add_marker(pytest.mark.timeout(600))
    if "PYTEST_XDIST_WORKER" not in os.environ:
        return
    sizes = Counter(unit_of(item.nodeid) for item in items)

    def sort_key(item: pytest.Item) -> tuple[int, int]:
        long = next((at for at, where in enumerate(LONG) if item.nodeid.startswith(where)), len(LONG))
        return long + item.nodeid.startswith(SHORT), -sizes[unit_of(item.nodeid)] if long == len(LONG) else 0

    items.sort(key=sort_key)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Choose how workers start. A fixture would be too late for the nodes that a module shares."""
    if item.nodeid.startswith(FORKING) and not item.get_closest_marker("real_workers") and forked_workers.works_here():
        os.environ[forked_workers.VARIABLE] = forked_workers.address()
    else:
        os.environ.pop(forked_workers.VARIABLE, None)


@pytest.fixture(autouse=True)
def _isolated(request: pytest.FixtureRequest) -> Iterator[None]:
    """Make a test independent of earlier ones, and fail it if one of its nodes logged an internal error.

    This is one fixture because each further one costs seconds over the whole suite.
    """
    # A collection that visits the objects of earlier tests can stall this one's nodes until they count as dead.
    gc.collect()
    gc.freeze()
    random.seed(request.node.nodeid)
    chance.seed(f"mesh {request.node.nodeid}")
    os.environ.pop("MESHNODE_TLS_CA_FILE", None)  # `--tls-ca` exports it
    import_path = list(sys.path)  # loading an app adds its directory
    caplog = request.getfixturevalue("caplog") if MULTI_PROCESS & set(request.path.parts) else None
    yield
    sys.path[:] = import_path
    phases = () if caplog is None else ("setup", "call", "teardown")
    NODE_LOGS.check(caplog.handler.format(record) for phase in phases for record in caplog.get_records(phase))


@pytest.fixture
def postgres() -> Iterator[str]:
    """The URL of a private schema in the MESHNODE_TEST_POSTGRES database."""
    yield from private_schema()


@pytest.fixture
def other_postgres() -> Iterator[str]:
    """The URL of a second schema in the same database."""
    yield from private_schema()


def private_schema() -> Iterator[str]:
    import sqlalchemy as sa

    server = os.environ.get("MESHNODE_TEST_POSTGRES", "")  # postgresql://user@/database?host=/socket/directory
    if not server:
        assert not os.environ.get("CI"), "CI requires PostgreSQL; start it with `.ci/postgres`"
        pytest.skip("no PostgreSQL: MESHNODE_TEST_POSTGRES is not set")
    schema = f"test_{uuid.uuid4().hex[:12]}"
    engine = sa.create_engine(sa.make_url(server).set(drivername="postgresql+psycopg"), isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        connection.execute(sa.text(f'CREATE SCHEMA "{schema}"'))
        yield f"{server}{'&' if '?' in server else '?'}options=-csearch_path%3D{schema}"
        connection.execute(sa.text(f'DROP SCHEMA "{schema}" CASCADE'))
    engine.dispose()


@pytest.fixture
def own_redis(tmp_path: Path) -> Iterator[RedisServer]:
    """A private Redis server that the test may kill."""
    need_redis()
    server = RedisServer(tmp_path)
    try:
        yield server.start()
    finally:
        server.stop()
