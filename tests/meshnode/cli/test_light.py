"""What is loaded decides how long a command takes: a look at the mesh brings none of the heavy packages."""

from __future__ import annotations

import asyncio
import sys

from tests.meshnode.cli.command import CommandLine
from tests.meshnode.server.standin import StandIn

HEAVY = {"asyncio", "cryptography", "httpx", "pydantic", "rich", "sqlalchemy", "starlette", "structlog", "zmq"}
#: What a command that only asks a node needs neither.
BESIDE = {"msgspec", "secrets", "shutil", "subprocess"}

#: Both processes of a start, up to where the node would begin.
READS_SETTINGS = """
from meshnode.cli import main, serve

serve.serve = lambda config, *_: print(config.port)
main()
"""

#: A node that tells what is loaded once it serves, and leaves.
SERVES = """
import sys
from importlib.util import _LazyModule
from meshnode.cli import main, serve

run = serve._run

def tell(node, told):
    print("loaded", *(name for name, module in sys.modules.items() if type(module) is not _LazyModule))
    told.set()
    return run(node, told)

serve._run = tell
main()
"""
#: What it takes up memory without: modules of others, and its own for what an idle node does not do.
FOR_OTHERS = {
    *("locale", "msgspec.inspect", "msgspec.yaml", "structlog.stdlib", "structlog.twisted"),
    *("click", "cryptography", "pydantic", "sqlite3", "starlette", "uvicorn"),
}
FOR_WORK = {"app", "declarations", "tools", "models.asking", "models.limits.shares", "models.ways", "observe.http"}

#: What a start does, and then an app: its model is one that pydantic's plug-ins may watch.
LOADED_LEAN = """
from meshnode.cli.lean import load_codec, load_log, load_settings, seldom_used

with seldom_used():
    load_codec()
    load_log()
load_settings()

import locale, msgspec, pydantic, rich, structlog, typing_extensions

assert msgspec.inspect.type_info(int) == msgspec.inspect.IntType()
assert issubclass(structlog.stdlib.BoundLogger, structlog.BoundLoggerBase)
assert locale.getlocale() is not None

type("Fact", (pydantic.BaseModel,), {})
"""


async def loaded_by(meshnode: CommandLine, *arguments: str) -> set[str]:
    """The packages and modules that a Python process with these arguments imports."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-X", "importtime", *arguments),
        env=meshnode.environment,
        cwd=meshnode.directory,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
    )
    _, told = await process.communicate()
    assert process.returncode == 0, told.decode()
    return {line.rpartition("|")[2].strip() for line in told.decode().splitlines() if line.startswith("import time:")}


async def test_importing_meshnode_loads_nothing_of_it_but_the_front_door(meshnode: CommandLine) -> None:
    loaded = await loaded_by(meshnode, "-c", "import meshnode")
    assert {name for name in loaded if name.startswith(("meshnode", "channels", "consensus"))} == {
        "meshnode",
        "channels",
    }
    assert loaded & (HEAVY | BESIDE) == set()


async def test_a_node_loads_what_reads_files_and_kept_runs_only_when_asked(meshnode: CommandLine) -> None:
    loaded = await loaded_by(meshnode, "-c", "import meshnode.node, meshnode.server.app")
    assert "meshnode.server.routes.runs" in loaded
    assert (
        loaded & {"meshnode.evaluation.datasets", "meshnode.server.run_queries", "meshnode.runs", "sqlalchemy"} == set()
    )


async def test_a_look_at_the_mesh_loads_no_heavy_package(meshnode: CommandLine, node: StandIn) -> None:
    loaded = await loaded_by(meshnode, "-m", "meshnode", "members")
    assert "meshnode.cli.http_client" in loaded
    assert loaded & (HEAVY | BESIDE) == set()


async def test_an_idle_node_has_loaded_nothing_that_it_does_not_use(meshnode: CommandLine) -> None:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", SERVES, "start", "--port", "0", "--data-dir", "data"),
        env=meshnode.environment,
        cwd=meshnode.directory,
        stdout=asyncio.subprocess.PIPE,
    )
    out, _ = await process.communicate()
    assert process.returncode == 0
    (loaded,) = (set(line.split()) for line in out.decode().splitlines() if line.startswith("loaded "))
    assert {"meshnode.node", "meshnode.models.service"} <= loaded
    assert loaded & (FOR_OTHERS | {f"meshnode.{name}" for name in FOR_WORK}) == set()


async def test_a_node_starts_without_a_search_for_plug_ins(meshnode: CommandLine) -> None:
    loaded = await loaded_by(meshnode, "-c", READS_SETTINGS, "start", "--port", "0")
    assert "pydantic_settings" in loaded
    assert loaded & {"importlib.metadata", "zipfile"} == set()


async def test_an_app_finds_whole_what_was_loaded_without_its_parts(meshnode: CommandLine) -> None:
    loaded = await loaded_by(meshnode, "-c", LOADED_LEAN)
    assert {"importlib.metadata", "rich", "typing_extensions"} <= loaded
