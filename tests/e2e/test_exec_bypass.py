"""Warnings about a Python whose requests bypass the hooks, and their absence for ordinary programs."""

import pytest

from tests.e2e.proxied_user import user as user

SERVER = """
import _socket, socket
server = ("127.0.0.1", int(os.environ["https_proxy"].rpartition(":")[2]))
"""
BRIEFLY = "socket.create_connection(server).sendall(b' ')"
#: `_socket` is below the hooks, like the sockets of a compiled library.
COMPILED = "compiled = _socket.socket(); compiled.connect(server); input()"
ORDINARY = """
import asyncio, aiohttp, httpx, requests, uvloop
url = "https://api.openai.com/v1/models"
async def fetch():
    async with httpx.AsyncClient() as client, aiohttp.ClientSession(trust_env=True) as session:
        await client.get(url)
        await session.get(url)
asyncio.run(fetch()), uvloop.run(fetch())
urllib.request.urlopen(url), httpx.get(url), requests.get(url, verify=os.environ["SSL_CERT_FILE"])
database = socket.create_server(("127.0.0.1", 0))
socket.create_connection(database.getsockname()).sendall(b" ")
socket.create_connection(server).close()
ask("one")
"""


@pytest.mark.slow
def test_a_compiled_client_is_reported_immediately_and_in_the_summary(user):
    user.script(f"{SERVER}urllib.request.urlopen('https://api.openai.com/v1/models'); ask('one'); {COMPILED}")
    process = user.start("meshnode exec --budget-usd 1 -- timeout 30 python script.py")
    assert "connected to your HTTPS proxy" in process.stderr.readline()
    assert process.communicate("\n", timeout=60)[1].endswith("not counting requests that bypassed the gateway\n")


@pytest.mark.sweep
@pytest.mark.parametrize("command", ["exec --budget-usd 1 -- python", "submit --here --budget-usd 1"])
def test_a_short_connection_is_reported(user, command):
    user.script(f"{SERVER}ask('one'); {BRIEFLY}")
    done = user.run(f"meshnode {command} script.py")
    assert "connected to your HTTPS proxy" in done.stdout + done.stderr


@pytest.mark.slow
def test_ordinary_clients_cause_no_warning(user):
    user.script(SERVER + ORDINARY)
    done = user.run("meshnode exec --budget-usd 1 -- python script.py")
    assert (done.returncode, "warning" in done.stderr, "bypassed" in done.stderr) == (0, False, False), done.stderr


@pytest.mark.slow
def test_the_proxy_is_not_advised_for_a_local_server(user):
    user.script(f"import socket; server = ('127.0.0.1', {user.vendor.server_port}); {BRIEFLY}")
    for command in ("python script.py", f"true {user.base}"):
        errors = user.run(f"meshnode exec --budget-usd 1 -- {command}", {"OPENAI_BASE_URL": user.base}).stderr
        assert ("a-url-in-the-settings" in errors, "--proxy" in errors) == (True, False), errors


@pytest.mark.slow
def test_baml_is_reported_even_if_no_connection_was_sampled(user):
    (user.folder / "baml_py.py").touch()
    errors = user.run("meshnode exec --budget-usd 1 -- python -c 'import baml_py'").stderr
    assert ("exec.md#baml" in errors, "--proxy" in errors) == (True, False), errors


@pytest.mark.slow
def test_baml_is_not_told_to_trust_the_proxy(user):
    (user.folder / "baml_py.py").touch()
    user.script("del os.environ['SSL_CERT_FILE']; ask('one')")
    command = """python -c 'import baml_py, os; os.system("python -I script.py 2>/dev/null")'"""
    errors = user.run(f"meshnode exec --proxy --budget-usd 1 -- {command}").stderr
    [refusal] = [line for line in errors.splitlines() if "refused the proxy's certificate" in line]
    assert ("exec.md#baml" in refusal, "SSL_CERT_FILE" in refusal) == (True, False), errors


@pytest.mark.slow
def test_listing_models_through_the_proxy_causes_no_warning(user):
    user.script("urllib.request.urlopen('https://api.openai.com/v1/models')")
    done = user.run("meshnode exec --proxy --budget-usd 1 -- python -I script.py")
    assert (done.returncode, "warning" in done.stderr) == (0, False), done.stderr
