"""A joined laptop whose own node is stopped uses the mesh without flags, through temporary clients."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest

from meshnode.core.host.saved_mesh import SavedMesh
from tests.meshnode.cli.command import CommandLine

MESH = ".local/state/meshnode/mesh"
APP = """
import os

import meshnode

app = meshnode.App()


@app.program("where")
def where():
    return lambda inputs, session=None: {"answer": os.environ.get("MACHINE", "laptop")}


@app.program("chat")
def chat():
    return lambda inputs, session=None: {"answer": session.models.chat("small", inputs["question"]).text}


@app.handler("machine")
def machine(args, context):
    return os.environ.get("MACHINE")


@app.tool
def double(number: int) -> int:
    "Double a number."
    return 2 * number
"""


async def started(machine: CommandLine, *arguments: str, **environment: str) -> dict[str, str]:
    ready = machine.directory / f"{arguments[0]}.ready"
    process = await machine.start(*arguments, "--ready-file", str(ready), **environment)
    while not ready.exists():
        assert process.returncode is None, await process.stderr.read()
        await asyncio.sleep(0.05)
    return json.loads(ready.read_text())


@pytest.fixture
async def laptop(tmp_path: Path) -> AsyncIterator[CommandLine]:
    server, laptop = CommandLine(tmp_path / "server"), CommandLine(tmp_path / "laptop")
    for machine in (server, laptop):
        machine.directory.mkdir()
        (machine.directory / "app.py").write_text(APP)
    (laptop.directory / "dev.jsonl").write_text('{"question": "Where?", "answer": "server"}\n')
    key = tmp_path / "mesh.key"
    try:
        assert (await server.run("keygen", "--out", str(key))).code == 0
        model = await started(server, "lm", "serve")
        flags = f"--name server --port 0 --app app:app --data-dir data --mesh-key {key}"
        ready = await started(
            server, "start", *flags.split(), "--log-level", "error", f"--model=small={model['base']}", MACHINE="server"
        )
        settings = {"seeds": [ready["gossip"]], "key_file": str(key)}
        SavedMesh(laptop.directory / MESH, settings).save()
        yield laptop
    finally:
        await laptop.close()
        await server.close()


async def output(machine: CommandLine, command: str) -> str:
    done = await machine.run(*command.split())
    assert done.code == 0, f"{command}: {done.err}"
    return done.out + done.err


async def test_commands_inspect_and_change_the_saved_mesh(laptop: CommandLine) -> None:
    for command, expected in {
        "members": "server",
        "status --json": '"name": "server"',
        "health --on server": "consensus",
        "tools": "double",
        "programs": "where",
        "call machine": "server",
        "call machine --on server": "server",
        "reload": "server has loaded",
        "models": "small",
        "ask small Hello --json": '"usage"',
        "models limit --user ann --parallel 2": "2 concurrent calls",
        "models limit": "ann",
        "spend": "small",
        "vars register size int 3": "size",
        "vars get size": "3",
        "advice": "server",
        "app list": "no host accepts apps",
        "top --once": "server",
        "backup mesh.backup": "mesh.backup",
        "keys list": "used",
        "doctor": "stopped",
    }.items():
        assert expected in await output(laptop, command), command
    for command in ("leave", "models env"):
        assert "meshnode up" in (await laptop.run(*command.split())).error

    dashboard = await laptop.start("dashboard")
    url, code = (await dashboard.stdout.readline()).decode().strip().split("#sign-in=")
    async with httpx.AsyncClient(base_url=url) as browser:
        await browser.post("/sign-in", headers={"Authorization": f"Bearer {code}"})
        assert "server" in (await browser.get("/members")).text


async def test_runs_and_scripts_use_the_saved_mesh(laptop: CommandLine) -> None:
    assert '"score": 100' in await output(laptop, "eval where dev.jsonl --metric exact --json")
    # With --app, the program runs here although the server has one of that name, and it has the mesh's models.
    assert '"score": 0' in await output(laptop, "eval where dev.jsonl --metric exact --app app:app --json")
    assert "laptop" in await output(laptop, "run where --input {} --app app:app")
    chat = 'run chat --input {"question":"Hi"} --app app:app'
    assert "prediction" in await output(laptop, chat)
    assert (await laptop.run(*chat.split(), "--no-mesh")).code == 1

    await output(laptop, "eval where dev.jsonl --metric exact --detach --name nightly")
    assert "100" in await output(laptop, "runs wait nightly")
    assert "nightly" in await output(laptop, "runs list")
    assert "server" in await output(laptop, "runs show nightly --rows")

    (laptop.directory / "job").mkdir()
    (laptop.directory / "job/hello.py").write_text("print('hello from a job')")
    host = CommandLine(laptop.directory.with_name("host"), laptop.started)
    host.directory.mkdir()
    mesh = json.loads((laptop.directory / MESH / "mesh.json").read_text())["settings"]
    await started(
        host, "start", "--port=0", "--accept-apps=apps", "--seed", *mesh["seeds"], "--mesh-key", mesh["key_file"]
    )
    assert "hello from a job" in await output(laptop, "submit --folder job --out results hello.py")
    assert "hello from a job" in await output(laptop, "logs last")

    assert await handler_result_in_python(laptop) == "server"


async def test_clients_join_beside_an_outbound_only_node(laptop: CommandLine) -> None:
    """That node accepts no connections, so a client must use its relay."""
    mesh = json.loads((laptop.directory / MESH / "mesh.json").read_text())["settings"]
    flags = f"--name laptop --port 0 --role client --outbound-only --data-dir {MESH}/data --mesh-key {mesh['key_file']}"
    await started(laptop, "start", *flags.split(), "--seed", *mesh["seeds"])
    assert '"name": "laptop"' in await output(laptop, "status --json")
    assert '"name": "server"' in await output(laptop, f"status --json --seed {mesh['seeds'][0]}")
    assert "no member is named" in (await laptop.run("status", "--on", "nobody")).error
    assert "prediction" in await output(laptop, 'run chat --input {"question":"Hi"} --app app:app')
    assert '"score": 0' in await output(laptop, "eval where dev.jsonl --metric exact --app app:app --name here --json")
    assert "here" in await output(laptop, "runs list")
    assert await handler_result_in_python(laptop) == "server"


async def handler_result_in_python(machine: CommandLine) -> str:
    script = "import meshnode\nwith meshnode.connect() as mesh: print(mesh.call('server', 'machine'))"
    python = await asyncio.create_subprocess_exec(
        sys.executable, "-c", script, env=machine.environment, stdout=asyncio.subprocess.PIPE
    )
    return (await python.communicate())[0].decode().strip()
