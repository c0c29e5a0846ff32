"""For all tests."""

from __future__ import annotations

import gc
import os
import signal
import sys
import tempfile
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from hypothesis import settings

from meshnode.core.logs import log_as_a_library
from tests.node_logs import NODE_LOGS
from tests.redis_server import RedisServer, need_redis

# Each worker holds the whole suite and its libraries in memory, so full collections are expensive. Not gc.freeze():
# in-process nodes take a frozen heap as a request to freeze again, which would hide leaks.
gc.set_threshold(20_000)

# A busy machine may hold any example up for as long as it likes. Other examples are drawn in each run.
settings.register_profile("no deadline", deadline=None, max_examples=int(os.environ.get("EXAMPLES", "50")))
settings.load_profile("no deadline")

# The configuration file of whoever runs the tests is none of theirs; processes they start inherit this.
os.environ["MESHNODE_CONFIG_FILE"] = ""

# Nor are the runs they keep; those of a test go with it, of all others with the whole. So do the sockets' folders of
# nodes that were killed. The folders that pytest gives to tests stay where they can be looked at.
if "MESHNODE_RUNS" not in os.environ:
    _kept = tempfile.TemporaryDirectory(prefix="mn-", ignore_cleanup_errors=True)
    os.environ["MESHNODE_RUNS"] = f"sqlite:///{_kept.name}/runs.db"
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", tempfile.gettempdir())
    os.environ["TMPDIR"] = tempfile.tempdir = _kept.name

# As a program has it that starts a node. Else the first test that captures structlog's records without a node would set
# up structlog's own defaults for all that follow, and nothing would reach `caplog`.
log_as_a_library()

# Started in the background of a script, tests would hand a deaf ear for Ctrl-C on to the processes they interrupt.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


#: All that shares nodes whose workers import DSPy, which takes seconds: one worker of the test run takes them all.
DSPY = "tests/meshnode/integrations/dspy/"
#: The tests that import the provider SDKs (tests/lazy.py) share a worker for the same reason.
GATEWAY = "tests/meshnode/server/gateway/"
#: Where files take long though their tests are few. They are begun first, so that nobody is left alone with one at the
#: end; the rest follows by the number of tests, as xdist would have it for all.
LONG = (
    DSPY,
    GATEWAY,
    "tests/meshnode/optimisation/demos/",
    "tests/compatibility/",
    "tests/netns/",
    "tests/e2e/",
    "tests/examples/",
    "tests/meshnode/cli/",
    "tests/meshnode/workers/",
    "tests/simulation/",
)


def unit_of(nodeid: str) -> str:
    """What `--dist loadfile` hands out as a whole."""
    return next((folder for folder in (DSPY, GATEWAY) if nodeid.startswith(folder)), nodeid.partition("::")[0])


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Units as above, in the order in which the workers of the run found them."""
    if config.getoption("dist") != "loadfile":
        return None
    from xdist.scheduler import LoadFileScheduling  # type: ignore[import-untyped]  # it ships no types

    config.option.loadscopereorder = False
    scheduler = LoadFileScheduling(config, log)
    scheduler._split_scope = unit_of
    return scheduler


@pytest.hookimpl(tryfirst=True)
def pytest_collection(session: pytest.Session) -> None:
    """Import all tests, each worker of the run beginning at another: what one has compiled is there for the others.

    In a fresh clone that is most of the time until the first test.
    """
    worker = os.environ.get("PYTEST_XDIST_WORKER", "").removeprefix("gw")
    if not worker or session.config.args_source is not pytest.Config.ArgsSource.TESTPATHS:
        return
    files = sorted(Path(__file__).parent.rglob("test_*.py"))
    first = len(files) * int(worker) // int(os.environ["PYTEST_XDIST_WORKER_COUNT"])
    for file in (*files[first:], *files[:first]):
        for name in (file.with_name("conftest.py"), file):  # as collected: some conftest sets up what its tests import
            with suppress(Exception, pytest.skip.Exception):  # collecting it says why
                if name.exists():
                    import_module(".".join(name.relative_to(session.config.rootpath).with_suffix("").parts))


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if "PYTEST_XDIST_WORKER" not in os.environ:
        return
    sizes = Counter(unit_of(item.nodeid) for item in items)

    def place(item: pytest.Item) -> tuple[int, int]:
        long = next((at for at, where in enumerate(LONG) if item.nodeid.startswith(where)), len(LONG))
        return long, -sizes[unit_of(item.nodeid)] if long == len(LONG) else 0

    items.sort(key=place)


@pytest.fixture(autouse=True)
def no_internal_errors(request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Fail if a node process, or an in-process node of an end-to-end test, logged an internal error."""
    yield
    phases = ("setup", "call", "teardown") if {"e2e", "netns"} & set(request.path.parts) else ()
    NODE_LOGS.check(caplog.handler.format(record) for phase in phases for record in caplog.get_records(phase))


@pytest.fixture(autouse=True)
def import_path_as_it_was() -> Iterator[None]:
    """Loading an app puts its directory on the import path, where later tests and what they spawn would find it."""
    before = list(sys.path)
    yield
    sys.path[:] = before


@pytest.fixture
def postgres() -> Iterator[str]:
    """The address of a schema of one's own in the PostgreSQL that MESHNODE_TEST_POSTGRES names."""
    import sqlalchemy as sa

    server = os.environ.get("MESHNODE_TEST_POSTGRES", "")  # postgresql://user@host:port/database
    if not server:
        assert not os.environ.get("CI"), "in CI PostgreSQL is a must: `.ci/postgres` starts one"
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
    """One to be killed."""
    need_redis()
    server = RedisServer(tmp_path)
    try:
        yield server.start()
    finally:
        server.stop()
