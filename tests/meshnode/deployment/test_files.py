"""The systemd and Kubernetes files under docker/ are valid and use known settings."""

from __future__ import annotations

import configparser
import copy
import json
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from meshnode.core.config.node import Config
from meshnode.errors import ConfigError

FILES = Path(__file__).parents[3] / "docker"
SCHEMA = json.loads(Path(__file__).with_name("kubernetes.schema.json").read_text())
PORTS = {
    "gossip": 7700,
    "relay": 7700,  # TCP, so it does not clash with UDP gossip
    "inference": 7701,
    "coordination": 7702,
    "telemetry": 7703,
    "real-time": 7704,
    "http": 7705,
}


def manifest() -> dict[str, dict[str, Any]]:
    return {one["kind"]: one for one in yaml.safe_load_all((FILES / "kubernetes.yaml").read_text())}


def faults(thing: dict[str, Any]) -> list[str]:
    """Return the object's Kubernetes schema violations, including unknown fields."""
    group = {"v1": "core.v1", "apps/v1": "apps.v1", "policy/v1": "policy.v1"}[thing["apiVersion"]]
    root = {**SCHEMA, "$ref": f"#/$defs/io.k8s.api.{group}.{thing['kind']}"}
    return [f"{error.json_path}: {error.message}" for error in jsonschema.Draft202012Validator(root).iter_errors(thing)]


def test_manifest_matches_the_kubernetes_schema() -> None:
    things = manifest()
    # The schema lacks Deployment. Ours has only fields that a StatefulSet has too.
    things["Deployment"]["kind"] = "StatefulSet"
    assert {kind: faults(thing) for kind, thing in things.items()} == {
        kind: [] for kind in ("Service", "StatefulSet", "PodDisruptionBudget", "Deployment")
    }


def set_replicas(thing: dict[str, Any]) -> None:
    thing["spec"]["replicas"] = "three"


def misspell_probe(thing: dict[str, Any]) -> None:
    container = thing["spec"]["template"]["spec"]["containers"][0]
    container["livenesProbe"] = container.pop("livenessProbe")


def drop_name(thing: dict[str, Any]) -> None:
    del thing["spec"]["template"]["spec"]["containers"][0]["name"]


@pytest.mark.parametrize("spoil", [set_replicas, misspell_probe, drop_name])
def test_schema_rejects_invalid_manifests(spoil: Callable[[dict[str, Any]], None]) -> None:
    spoiled = copy.deepcopy(manifest()["StatefulSet"])
    spoil(spoiled)
    assert faults(spoiled)


def load_settings(container: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> Config:
    filled = {"metadata.name": "meshnode-1", "status.podIP": "10.1.2.3"}
    for variable in container["env"]:
        value = variable.get("value") or filled[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        monkeypatch.setenv(variable["name"], value)
    return Config.load()


def test_only_workers_accept_code_and_only_servers_get_the_provider_key(monkeypatch: pytest.MonkeyPatch) -> None:
    servers, workers = manifest()["StatefulSet"]["spec"], manifest()["Deployment"]["spec"]
    (server,), (worker,) = (one["template"]["spec"]["containers"] for one in (servers, workers))
    assert workers["replicas"] == 0
    assert workers["selector"]["matchLabels"] == workers["template"]["metadata"]["labels"]
    assert workers["selector"] != servers["selector"]  # or the disruption budget would count workers
    assert server["envFrom"] == [{"secretRef": {"name": "meshnode-provider", "optional": True}}]
    assert "envFrom" not in worker
    with monkeypatch.context() as patch:
        of_server = load_settings(server, patch)
    of_worker = load_settings(worker, monkeypatch)
    assert (of_server.accept_apps, of_worker.accept_apps) == (None, Path("/var/lib/meshnode/apps"))
    assert (of_worker.voter, of_worker.seeds, of_worker.key_file) == ("never", of_server.seeds, of_server.key_file)


def test_manifest_is_consistent_and_its_settings_load(monkeypatch: pytest.MonkeyPatch) -> None:
    service, sets = manifest()["Service"], manifest()["StatefulSet"]["spec"]
    pod = sets["template"]["spec"]
    (container,) = pod["containers"]
    assert sets["serviceName"] == service["metadata"]["name"]
    labels = sets["template"]["metadata"]["labels"]
    assert service["spec"]["selector"] == sets["selector"]["matchLabels"] == labels
    assert service["spec"]["clusterIP"] == "None"
    assert {one["name"]: one["port"] for one in service["spec"]["ports"]} == PORTS
    assert {one["name"]: one["containerPort"] for one in container["ports"]} == PORTS
    mounted = {one["name"] for one in container["volumeMounts"]}
    assert mounted == {one["name"] for one in pod["volumes"]} | {
        one["metadata"]["name"] for one in sets["volumeClaimTemplates"]
    }
    config = load_settings(container, monkeypatch)
    name, replicas = service["metadata"]["name"], sets["replicas"]
    assert config.seeds == tuple(f"{name}-{number}.{name}:7700" for number in range(replicas))
    assert config.bootstrap_expect == replicas
    assert (config.name, config.advertise, config.http_bind) == ("meshnode-1", "10.1.2.3", "0.0.0.0")
    for file in (config.key_file, config.token_file, config.model_key_file):  # one Secret for all pods
        assert file.parent == Path("/etc/meshnode")
        assert f"--from-file={file.name}" in (FILES / "kubernetes.yaml").read_text()
    assert pod["enableServiceLinks"] is False
    monkeypatch.setenv("MESHNODE_PORT", "tcp://10.0.0.1:7700")  # the value that service links would inject
    with pytest.raises(ConfigError, match="MESHNODE_PORT"):
        Config.load()


@pytest.mark.parametrize("kind", ["StatefulSet", "Deployment"])
def test_manifest_meets_the_restricted_pod_security_level(kind: str) -> None:
    """The controls of the Pod Security Standards, which include those of the baseline level."""
    template = manifest()[kind]["spec"]["template"]
    pod = template["spec"]
    assert "annotations" not in template["metadata"]  # which could set an AppArmor profile
    assert not {"hostNetwork", "hostPID", "hostIPC", "initContainers", "ephemeralContainers"} & pod.keys()
    assert all(volume.keys() <= {"name", "configMap", "emptyDir", "projected", "secret"} for volume in pod["volumes"])
    for container in pod["containers"]:
        context = pod["securityContext"] | container["securityContext"]
        assert not {"privileged", "procMount", "seLinuxOptions", "appArmorProfile", "sysctls"} & context.keys()
        assert (context["runAsNonRoot"], context["allowPrivilegeEscalation"]) == (True, False)
        assert context["runAsUser"] > 0
        assert (context["seccompProfile"], context["capabilities"]) == ({"type": "RuntimeDefault"}, {"drop": ["ALL"]})
        assert not any("hostPort" in port for port in container["ports"])
        assert not any("host" in probe["httpGet"] for name, probe in container.items() if name.endswith("Probe"))


@pytest.mark.parametrize("kind", ["StatefulSet", "Deployment"])
def test_manifest_runs_the_image_that_its_instructions_build(kind: str) -> None:
    (container,) = manifest()[kind]["spec"]["template"]["spec"]["containers"]
    assert f"docker build -t {container['image']} " in (FILES / "kubernetes.yaml").read_text()
    assert container["imagePullPolicy"] == "IfNotPresent"


def test_systemd_unit_is_valid_and_its_settings_load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    unit = tmp_path / "meshnode.service"
    text = (FILES / "meshnode.service").read_text()
    parser = configparser.ConfigParser(strict=False, interpolation=None)
    parser.optionxform = str  # type: ignore[assignment,method-assign] # as the standard library documents it
    parser.read_string(text)
    assert parser["Service"]["ExecStart"] == "/opt/meshnode/bin/meshnode start"
    assert parser["Service"]["OOMPolicy"] == "continue"
    assert not {"PrivateDevices", "DevicePolicy", "DeviceAllow", "ProtectClock"} & set(
        parser["Service"]
    )  # they hide GPUs
    for line in text.splitlines():
        if line.startswith("Environment="):
            variable, _, value = line.removeprefix("Environment=").partition("=")
            monkeypatch.setenv(variable, value)
    monkeypatch.setenv("MESHNODE_CONFIG_FILE", str(FILES / "meshnode.toml"))
    config = Config.load()
    assert (config.bind, config.data_dir, config.accept_apps) == ("0.0.0.0", Path("/var/lib/meshnode"), None)

    if shutil.which("systemd-analyze") is None:
        return  # the remaining checks need systemd
    unit.write_text(text.replace("/opt/meshnode/bin/meshnode", sys.executable))
    assert verify(unit) == []
    unit.write_text(unit.read_text().replace("RestartSec=2", "RestartSec=soon").replace("[Unit]", "[Unit]\nAftr=x"))
    assert len(verify(unit)) == 2


def verify(unit: Path) -> list[str]:
    """Return systemd's diagnostics for this unit only."""
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(unit)], capture_output=True, text=True, timeout=120
    )
    return [line for line in done.stderr.splitlines() if "meshnode.service" in line]
