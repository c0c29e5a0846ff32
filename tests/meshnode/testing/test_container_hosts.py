"""The calls into Testcontainers, without an engine. `.ci/bounds` repeats this with the oldest allowed version."""

from unittest import mock

from meshnode.testing import containers
from meshnode.testing.hosts import KEY_FILE, TOKEN_FILE


def test_a_container_gets_its_files_before_it_starts(tmp_path, monkeypatch):
    from meshnode.testing.container_hosts import ContainerHosts, testcontainers_config

    engine = mock.MagicMock()
    monkeypatch.setattr("docker.from_env", lambda **_: engine)
    monkeypatch.setattr(containers, "check_image", lambda _: None)
    monkeypatch.setattr(testcontainers_config, "ryuk_disabled", True)
    for name in (KEY_FILE, TOKEN_FILE):
        (tmp_path / name).write_text(name)
    hosts = ContainerHosts(tmp_path, tmp_path, {}, "image", containers.DockerProject("project"))
    hosts.start("node-1", [])
    hosts.close()
    assert [call[0] for call in engine.containers.create.return_value.method_calls] == [
        "put_archive",
        "start",
        "remove",
    ]
    for created in (engine.containers.create, engine.networks.create):
        assert created.call_args.kwargs["labels"][containers.LABEL] == "project", "the reaper finds it by this label"
