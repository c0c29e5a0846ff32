"""A gateway shared by a team, with real processes: TLS, the CLI, a browser, nginx and Prometheus."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from tests.acceptance.browser.dashboard import PATIENCE_MS, chromium
from tests.e2e.conftest import ROOT, Cluster
from tests.meshnode.gateway.team import CHAT, Team
from tests.meshnode.models.stub import Stub, chunk
from tests.support.certificates import write_certificate
from tests.support.ports import free_base
from tests.support.waiting import wait_until

pytestmark = pytest.mark.xdist_group("team_gateway")

APP = """
import json, urllib.request
import meshnode
from meshnode.models.gateway_address import worker_gateway_address

app = meshnode.App()

@app.program("echo")
def echo():
    return lambda inputs, session=None: {"answer": inputs["question"]}

@app.program("first_model")
def first_model():
    gateway = worker_gateway_address()
    request = urllib.request.Request(gateway.base + "/models", headers={"x-api-key": gateway.key})
    return lambda inputs, session=None: {"answer": json.load(urllib.request.urlopen(request))["data"][0]["id"]}
"""


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node with TLS, private reads and a provider key, but no mesh key."""
    folder = tmp_path_factory.mktemp("team")
    cert, key = write_certificate(folder)
    (folder / "team_app.py").write_text(APP)
    (folder / "models.toml").write_text(f'[models.m]\nbase = "http://127.0.0.1:{free_base()}/v1"\nkey_env = "M_KEY"\n')
    mesh = Cluster(folder)
    mesh.environment |= {"XDG_STATE_HOME": str(folder), "M_KEY": "made-up-provider-key"}
    flags = ("--http-read", "token", "--tls-cert", str(cert), "--tls-key", str(key), "--log-level", "warning")
    try:
        mesh.start("a", app=f"{folder}/team_app.py:app", arguments=(*flags, "--models", str(folder / "models.toml")))
        yield mesh
    finally:
        mesh.close()


@contextmanager
def daemon(port: int, name: str, *arguments: str) -> Iterator[None]:
    """Run a third-party server that listens on `port`."""
    program = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    if program is None:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(f"no {name} here: apt-get install {name}")

    def is_listening() -> bool:
        assert process.poll() is None, f"{name} exited"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([program, *arguments]) as process:
        try:
            wait_until(is_listening, name)
            yield
        finally:
            process.terminate()


def test_browser_signs_in_over_tls(mesh: Cluster) -> None:
    path = chromium()
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=PATIENCE_MS)
    url, token = mesh.meshnode("dashboard", "--token", "--no-sign-in").stdout.split()
    assert url.startswith("https://")
    reader, caller = mesh.json("models", "key", "add", "alice", "--read"), mesh.json("models", "key", "add", "bob")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=path, args=["--no-sandbox", "--disable-gpu"])
        page, errors = browser.new_page(ignore_https_errors=True, reduced_motion="reduce"), []
        page.on("pageerror", lambda error: errors.append(str(error)))

        def sign_in(credential: str) -> None:
            page.get_by_label("API key or token").fill(credential)
            page.get_by_role("button", name="Sign in").click()

        page.goto(f"{url}mesh")
        for credential, message in (("wrong", "invalid"), (caller["key"], "read access")):
            sign_in(credential)
            expect(page.locator("#sign-in-error")).to_contain_text(message)
        expect(page.locator("#member-rows tr")).to_have_count(0)
        sign_in(reader["key"])
        expect(page.locator("#member-rows tr")).to_have_count(1)
        (cookie,) = page.context.cookies()
        assert (cookie["secure"], cookie["httpOnly"], cookie["sameSite"]) == (True, True, "Strict")
        assert reader["key"] not in cookie["value"]

        mesh.meshnode("models", "key", "revoke", "alice")
        expect(page.locator("#sign-in")).to_be_visible()
        page.goto(f"{url}runs")
        sign_in(token)
        expect(page.locator("#list")).to_be_visible()
        page.get_by_role("button", name="Sign out").click()
        expect(page.locator("#sign-in")).to_be_visible()
        assert errors == []
        browser.close()


def test_remote_cli_reads_with_a_personal_key(mesh: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "key").write_text(mesh.meshnode("models", "key", "add", "carol", "--read", "--expires", "2d").stdout)
    assert re.search(r"carol +all +yes", mesh.meshnode("models", "--node", "a", "key", "list").stdout)
    monkeypatch.setitem(mesh.environment, "MESHNODE_RUNTIME_DIR", str(tmp_path / "run"))
    remote = ("--node", f"https://{mesh.nodes[0].http}", "--tls-ca", str(mesh.folder / "server.crt"))
    assert "MESHNODE_TOKEN_FILE" in mesh.meshnode("members", *remote, check=False).stderr
    monkeypatch.setitem(mesh.environment, "MESHNODE_TOKEN_FILE", str(tmp_path / "key"))
    assert [member["name"] for member in mesh.json("members", *remote)] == ["a"]
    assert "the node token" in mesh.meshnode("models", "key", "add", "dave", *remote, check=False).stderr


def test_programs_work_with_tls_and_without_the_shared_key(mesh: Cluster, tmp_path: Path) -> None:
    assert mesh.json("models", "key", "shared", "rotate")["key"] == mesh.json("models", "env")["OPENAI_API_KEY"]
    mesh.meshnode("models", "key", "shared", "off")
    assert "shared key is off" in mesh.meshnode("models", "env", check=False).stderr
    data = tmp_path / "dev.jsonl"
    # The large upload is still in progress when results arrive on the same TLS connection.
    for program, text, rows in (("first_model", "m", 1), ("echo", "x" * 4000, 2000)):
        data.write_text((json.dumps({"question": text, "answer": text}) + "\n") * rows)
        assert mesh.json("eval", program, str(data), "--metric", "exact")["score"] == 100


def test_audit_records_reach_the_operator(mesh: Cluster) -> None:
    mesh.meshnode("reload")
    log = mesh.nodes[0].log.read_text()
    (record,) = [json.loads(line) for line in log.splitlines() if '"app.reload"' in line]
    assert (record["actor"], "claimed_user" in record) == ("node-token", True)


def test_prometheus_scrapes_with_a_read_key(mesh: Cluster, tmp_path: Path) -> None:
    (tmp_path / "key").write_text(mesh.json("models", "key", "add", "prometheus", "--read", "--model", "none")["key"])
    job = {
        "job_name": "meshnode",
        "scrape_interval": "1s",
        "scheme": "https",
        "tls_config": {"ca_file": str(mesh.folder / "server.crt")},
        "authorization": {"credentials_file": "key"},
        "static_configs": [{"targets": [mesh.nodes[0].http]}],
    }
    (tmp_path / "config.yml").write_text(json.dumps({"scrape_configs": [job]}))
    port = free_base()
    flags = (f"--config.file={tmp_path}/config.yml", f"--storage.tsdb.path={tmp_path}/data")
    with daemon(port, "prometheus", *flags, f"--web.listen-address=127.0.0.1:{port}"), httpx.Client() as client:
        wait_until(lambda: '"health":"up"' in client.get(f"http://127.0.0.1:{port}/api/v1/targets").text, "a scrape")


def nginx_config(folder: Path, port: int, upstream: str) -> str:
    """Write the documented server block, with this test's addresses and files, and return the file's path."""
    server = (ROOT / "docs/security.md").read_text().partition("```nginx")[2].partition("```")[0]
    changes = {
        "443": f"127.0.0.1:{port}",
        "127.0.0.1:7705": upstream,
        "cert.pem": "server.crt",
        "key.pem": "server.key",
    }
    for documented, actual in changes.items():
        server = server.replace(documented, actual)
    paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    file = folder / "nginx.conf"
    file.write_text(f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths}{server} }}")
    return str(file)


async def test_streams_pass_through_nginx_unbuffered(tmp_path: Path) -> None:
    received_first = asyncio.Event()

    async def respond(_, write) -> None:
        first, last = (f"data: {json.dumps(one)}\n\n".encode() for one in (chunk("first"), chunk()))
        last += b"data: [DONE]\n\n"
        head = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ncontent-length: %d\r\n\r\n" % len(first + last)
        await write(head + first)
        await received_first.wait()  # never set if a proxy holds back the first chunk
        await write(last)

    port, trust = free_base(), ssl.create_default_context(cafile=write_certificate(tmp_path)[0])
    client = httpx.AsyncClient(base_url=f"https://127.0.0.1:{port}", verify=trust, timeout=60)
    async with Stub(respond) as stub, client:
        team = Team(tmp_path, stub, client)
        try:
            node = await team.node()
            await node.variables.register("v", str, "initial")
            headers = {"host": "llm.example.com", "x-api-key": await team.add(node, "alice", read=True)}
            config = nginx_config(tmp_path, port, node.ready["http"])
            with daemon(port, "nginx", "-p", str(tmp_path), "-e", "stderr", "-c", config):
                body, text = {**CHAT, "stream": True}, ""
                async with client.stream("POST", "/v1/chat/completions", json=body, headers=headers) as response:
                    async for part in response.aiter_text():
                        text += part
                        received_first.set()
                assert re.search(r"first.*\[DONE]", text, re.DOTALL)
                async with client.stream("GET", "/variables/v/watch?after=0", headers=headers) as response:
                    assert "initial" in await anext(response.aiter_lines())
        finally:
            await team.close()
