"""`meshnode models`, `ask` and `doctor` against a running node."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest

from meshnode import Config, Node
from meshnode.core.host.node_registry import registered
from meshnode.models.routing.advertisements import Offer
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.gateway.conftest import Served
from tests.meshnode.gateway.vendors import TEXT, vendor_response
from tests.meshnode.models.stub import RecordedRequest, Stub, Write, chunk, events, whole
from tests.support.internals import node_behind


def variables_of(lines: str) -> dict[str, str]:
    """Run shell lines and return the resulting environment."""
    output = subprocess.run(["sh", "-c", f"{lines}\nenv"], capture_output=True, text=True, check=True, env={}).stdout
    return dict(line.split("=", 1) for line in output.splitlines())


async def test_models_are_listed_with_statistics(meshnode: CommandLine, served: Served) -> None:
    assert (await meshnode.run("ask", "small", "Say hello.")).out == f"{TEXT}\n"
    *_, small = (await meshnode.run("models", "--json")).json
    assert (small["model"], small["node"], small["state"]) == ("small", node_behind(served.mesh).name, "ok")
    assert small["answered"] >= 1
    assert "small" in (await meshnode.run("models")).out


async def test_a_model_that_has_only_failed_is_not_ok(
    meshnode: CommandLine, served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    offers = [("b", Offer("bad", 1, failed=4)), ("b", Offer("good", 1, answered=1, failed=4)), ("b", Offer("new", 1))]
    monkeypatch.setattr(node_behind(served.mesh).models, "offers", lambda: offers)
    listed = (await meshnode.run("models", "--json")).json
    assert [one["state"] for one in listed] == ["failing", "ok", "ok"]


async def test_env_points_clients_at_the_gateway(meshnode: CommandLine, served: Served) -> None:
    variables = variables_of((await meshnode.run("models", "env")).out)
    assert (variables["OPENAI_BASE_URL"], variables["OPENAI_API_KEY"]) == (served.reach.base, served.reach.key)
    assert variables["ANTHROPIC_BASE_URL"] + "/v1" == served.reach.base
    assert (await meshnode.run("models", "env", "--json")).json == {
        name: value for name, value in variables.items() if name.startswith(("OPENAI", "ANTHROPIC"))
    }


async def test_ask_reports_errors(meshnode: CommandLine, served: Served) -> None:
    unknown = await meshnode.run("ask", "smal", "Hi")
    assert (unknown.code, unknown.out) == (1, "")
    assert "did you mean 'small'?" in unknown.error
    result = await meshnode.run("ask", "small", "Hi", "--json", "--system", "Be brief.", "--temperature", "0")
    assert result.json["answer"] == TEXT
    assert served.server.asked[-1].json["messages"][0] == {"role": "system", "content": "Be brief."}
    served.server.answer_by(events(chunk("Hel"), end=b""))  # it breaks off
    broken = await meshnode.run("ask", "small", "Hi")
    assert (broken.code, broken.out) == (1, "Hel")
    assert broken.err


async def test_doctor_probes_each_model_with_one_token(meshnode: CommandLine, served: Served) -> None:
    async def found() -> dict[str, str | bool]:
        checks = (await meshnode.run("doctor", "--json")).json["checks"]
        return next(check for check in checks if check["check"].startswith("model small"))

    assert (await found())["ok"]
    assert served.server.asked[-1].json["max_tokens"] == 1
    error_body = {"error": {"message": "Incorrect API key provided: sk-real-key", "code": "invalid_api_key"}}
    served.server.answer_by(whole(401, error_body))
    rejected = await found()
    assert not rejected["ok"]
    assert "key_file" in str(rejected["advice"])
    assert "sk-real" not in json.dumps(rejected)

    async def refuse(request: RecordedRequest, write: Write) -> None:
        message = "no embeddings here" if request.path.endswith("/embeddings") else "no GPU"
        await whole(400, {"error": {"message": message}})(request, write)

    served.server.answer_by(refuse)
    assert "no GPU" in json.dumps(await found())


async def test_reload_reports_changes_and_doctor_reports_missing_prices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command_line, file = CommandLine(tmp_path), tmp_path / "models.toml"
    monkeypatch.setenv("MESHNODE_RUNTIME_DIR", command_line.environment["MESHNODE_RUNTIME_DIR"])
    async with Stub(vendor_response) as server:
        small = f'[models.small]\nbase = "{server.base}"\n'
        file.write_text(small)
        async with Node(Config(port=0, models_file=file)) as node:
            with registered({**node.ready, "pid": os.getpid()}, node.token, node.model_key):
                assert (await command_line.run("models", "reload")).err == "no model has changed\n"
                file.write_text(f"{small}budget_usd = 5\n{small.replace('small', 'other')}")
                assert (await command_line.run("models", "reload")).err == "added: other; changed: small\n"
                checks = (await command_line.run("doctor", "--json")).json["checks"]
        (found,) = (check for check in checks if check["check"].startswith("model small"))
        assert "set price_input" in found["found"]
        assert "`meshnode models reload`" in found["advice"]
