"""Simple commands import no heavy packages, because imports dominate their run time."""

from __future__ import annotations

import asyncio
import sys

import pytest

from tests.meshnode.cli.command import CommandLine
from tests.meshnode.server.standin import StandIn

HEAVY = {"asyncio", "cryptography", "httpx", "pydantic", "rich", "sqlalchemy", "starlette", "structlog", "zmq"}
#: Further modules that an HTTP-only command does not need.
EXTRA_MODULES = {"msgspec", "secrets", "shutil", "subprocess"}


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
    _, stderr = await process.communicate()
    assert process.returncode == 0, stderr.decode()
    return {line.rpartition("|")[2].strip() for line in stderr.decode().splitlines() if line.startswith("import time:")}


async def test_importing_meshnode_loads_only_the_public_api(meshnode: CommandLine) -> None:
    loaded = await loaded_by(meshnode, "-c", "import meshnode")
    assert {name for name in loaded if name.startswith(("meshnode", "channels", "consensus"))} == {
        "meshnode",
        "meshnode._package_names",
        "consensus",
        "meshnode.core",
        "meshnode.core.import_hooks",
        "meshnode.errors",
        "meshnode.recovery",
        "channels",
        "channels.text",
    }
    assert loaded & (HEAVY | EXTRA_MODULES) == set()


@pytest.mark.slow
async def test_a_node_loads_no_extra_or_database_library_at_startup(meshnode: CommandLine) -> None:
    loaded = await loaded_by(meshnode, "-c", "import meshnode.cli.node.serve, meshnode.node")
    assert "meshnode.server.routes.runs" in loaded
    assert loaded & {"dspy", "numpy", "pyarrow", "redis", "sqlalchemy"} == set()


async def test_members_imports_no_heavy_package(meshnode: CommandLine, node: StandIn) -> None:
    loaded = await loaded_by(meshnode, "-m", "meshnode", "members")
    assert "meshnode.cli.connection.http_client" in loaded
    assert loaded & HEAVY == {"rich"}
    assert "psutil" not in loaded


async def test_a_worker_process_loads_no_node_dependencies(meshnode: CommandLine) -> None:
    loaded = await loaded_by(meshnode, "-c", "import meshnode.workers.process")
    assert loaded & HEAVY == {"asyncio", "zmq"}
    assert "psutil" not in loaded


async def test_start_reports_a_usage_error_on_one_line(meshnode: CommandLine) -> None:
    for flag, value in (("--prot", "1"), ("--port", "70000")):
        outcome = await meshnode.run("start", flag, value)
        assert outcome.code == 2
        assert flag in outcome.error
