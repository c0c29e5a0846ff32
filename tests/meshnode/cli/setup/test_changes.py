"""What `up` remembers of a node's setup, and which changes make it restart the node."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from meshnode.cli.commands import cli
from meshnode.cli.setup import background, commands
from meshnode.cli.setup.background import changes_since_start
from meshnode.core.host.node_registry import (
    cluster_file,
    process_record,
    process_start,
    read_private,
    registered,
    write_private,
)
from meshnode.core.host.saved_mesh import SavedMesh, load_saved_mesh, mesh_directory
from meshnode.errors import ConfigError
from meshnode.storage import default_url

OPENAI = {"OPENAI_API_KEY": "made-up-key", "OPENAI_BASE_URL": "http://127.0.0.1:1/v1"}
AWS = {"AWS_ACCESS_KEY_ID": "made-up-id", "AWS_SESSION_TOKEN": "made-up-token", "AWS_REGION_NAME": "eu-west-1"}


@pytest.fixture
def prepare(home: Path):
    """Return a function that resolves the setup as `up` would, in a new shell with only the given variables."""
    bare = {name: os.environ[name] for name in ("HOME", "PATH", "MESHNODE_RUNTIME_DIR")}

    def prepare(variables=(), *, unset=(), service=False, **flags):
        os.environ.clear()
        os.environ.update(bare | dict(variables))
        os.chdir(home)
        return commands._Launch.checked(commands._load(), flags, unset, service=service)

    return prepare


def start(launch) -> None:
    """Save a setup, and record it as a node does when it starts."""
    launch.saved.save()
    write_private(launch.saved.directory / "process.json", {"setup": background._setup_digests(*setup_of(launch))})


def setup_of(launch):
    return launch.saved, launch.config


@pytest.mark.parametrize(
    ("variables", "flags", "changes"),
    [
        ({}, {}, []),
        (OPENAI | {"LANG": "de_DE.UTF-8", "UNRELATED_PASSWORD": "x"}, {"port": 7700}, []),
        ({"OPENAI_API_KEY": "sk-mesh-1234", "OPENAI_BASE_URL": "http://127.0.0.1:7705/v1"}, {}, []),
        (OPENAI | {"OPENAI_API_KEY": "corrected"}, {}, ["OPENAI_API_KEY"]),
        ({"OPENAI_BASE_URL": "http://127.0.0.1:2/v1"}, {}, ["OPENAI_BASE_URL"]),
        ({"OPENAI_API_BASE": "http://127.0.0.1:2/v1"}, {}, ["OPENAI_API_BASE", "OPENAI_BASE_URL"]),
        ({}, {"unset": ["OPENAI_BASE_URL"]}, ["OPENAI_BASE_URL"]),
        ({"MESHNODE_RUNS": "sqlite:///runs.db"}, {}, ["MESHNODE_RUNS"]),
        ({}, {"tags": ["gpu=yes"]}, ["the setting tags"]),
    ],
)
def test_only_a_change_restarts_the_node(prepare, variables, flags, changes) -> None:
    start(prepare(OPENAI, providers=["openai"]))
    assert changes_since_start(*setup_of(prepare(variables, **flags))) == changes


def test_an_edited_file_and_a_new_build_are_changes(prepare, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (key := home / "key").write_text("wrong")
    (models := home / "models.toml").write_text('[models.m]\nkey_file = "key"\n')
    start(prepare(models_file=str(models)))
    key.write_text("right")
    models.write_text(models.read_text() + "parallel = 2\n")
    assert changes_since_start(*setup_of(prepare())) == [str(models), str(key)]
    monkeypatch.setattr(background, "installed_build", lambda: "9.0.0+0")
    assert changes_since_start(*setup_of(prepare())) == ["the installed meshnode"]


def test_a_new_key_is_not_sent_to_a_guessed_server(prepare) -> None:
    start(prepare(OPENAI, providers=["openai"]))
    with pytest.raises(ConfigError, match="`meshnode up --unset OPENAI_BASE_URL`"):
        prepare({"OPENAI_API_KEY": "real"})
    assert prepare({"OPENAI_API_KEY": "real"}, unset=["OPENAI_BASE_URL"]).saved.variables == {"OPENAI_API_KEY": "real"}


def test_cloud_credentials_and_the_run_store_are_saved_privately(prepare, home: Path) -> None:
    (models := home / "models.toml").write_text('[models.m]\napi = "litellm"\nmodel = "bedrock/m"\nbase = "http://x"\n')
    shell = AWS | {"MESHNODE_RUNS": "sqlite:///my.db", "GOOGLE_API_KEY": "not for the node"}
    start(prepare(shell, models_file=str(models)))
    saved, store = load_saved_mesh(), f"sqlite:///{home}/my.db"
    assert (saved.variables, saved.variables_file.stat().st_mode & 0o777) == (AWS | {"MESHNODE_RUNS": store}, 0o600)
    assert "made-up" not in (saved.directory / "mesh.json").read_text() + repr(saved)

    renewed = prepare({"AWS_ACCESS_KEY_ID": "another"}).saved.variables
    assert ("AWS_SESSION_TOKEN" in renewed, renewed["AWS_REGION_NAME"]) == (False, "eu-west-1")
    del os.environ["MESHNODE_RUNS"]
    assert default_url() == store, "commands find the node's runs"


def test_a_service_stays_one_until_it_is_unset(prepare) -> None:
    launch = prepare(service=True)
    SavedMesh(mesh_directory()).save()  # an earlier release recorded its service only in the unit
    launch.service.install(["true"], launch.config)
    commands.down.main([], standalone_mode=False)
    assert not launch.service.file.exists()
    assert prepare().service.file == launch.service.file
    assert prepare(unset=["service"]).service is None


def test_the_saved_mesh_of_an_earlier_release_opens(prepare) -> None:
    mesh_directory().mkdir(parents=True)
    (mesh_directory() / "mesh.json").write_text('{"settings": {"port": 8800}, "working_directory": null}')
    launch = prepare()
    assert (launch.config.port, launch.service, changes_since_start(*setup_of(launch))) == (
        8800,
        None,
        ["the installed meshnode"],
    )


@pytest.mark.parametrize("content", ["{", "[]", '{"A": 1}'])
def test_damaged_variables_are_reported(prepare, content: str) -> None:
    start(launch := prepare())
    launch.saved.variables_file.write_text(content)
    with pytest.raises(ConfigError, match=r"environment\.json is damaged"):
        prepare()


@pytest.mark.parametrize(("build", "named"), [("0.1.0+0", "0.1.0+0"), (None, "an earlier release")])
def test_any_command_warns_of_a_node_of_another_build(prepare, capsys, build, named) -> None:
    def warnings() -> str:
        cli.main(["config", "--json"], standalone_mode=False)
        return capsys.readouterr().err

    (saved := prepare().saved).save()
    with registered({"node_id": "1", "name": "alpha", "pid": os.getpid(), "http": "127.0.0.1:1"}, "token") as entry:
        assert warnings() == ""
        entry.write_text(json.dumps(read_private(entry) | {"build": build}))
        assert warnings().endswith("; restart it\n")
        node = {"name": "alpha", "ready": {"pid": os.getpid()}, **process_record(os.getpid())}
        write_private(cluster_file(), {"nodes": [node]})
        assert warnings().endswith("and run `meshnode cluster up`\n")
        write_private(saved.directory / "process.json", {"pid": os.getpid(), "started": process_start(os.getpid())})
        assert f"alpha runs {named}," in warnings()
        assert warnings().endswith("; run `meshnode restart`\n")
