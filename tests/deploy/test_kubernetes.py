"""docker/kubernetes.yaml and docs/guides/kubernetes.md."""

import re
import shlex

import pytest

from tests.deploy.kubernetes import KUBECONFIG, POD_ADDRESSES, start_cluster
from tests.deploy.lab import ROOT, check_results, follow_the_readme, guide_blocks, lab, note, run, succeeds
from tests.deploy.vendor import KEY, URL
from tests.docs.readme_tour import SUBMIT
from tests.support.waiting import wait_until

SEEDS = range(1, 13)
WORKERS = "--selector app.kubernetes.io/name=meshnode-workers"


def block(heading):
    (found,) = guide_blocks("kubernetes", heading)
    return found


def forward_port(user):
    user(block("connect-your-laptop").splitlines()[0])
    wait_until(lambda: succeeds("ss -Hltn sport 7800 | grep ."), "the forwarded port")


def start_mesh(user):
    start_cluster()
    note("Kubernetes is up")
    run(f"iptables -A OUTPUT -d {POD_ADDRESSES} -p tcp --dport 7700:7704 -j REJECT")  # a laptop cannot reach pods
    user(f"export PATH={lab()}/kubernetes/bin:$PATH KUBECONFIG={KUBECONFIG} OPENAI_API_KEY={KEY}\n")
    (user.folder.parent / "docker").symlink_to(ROOT / "docker")
    vendor_flags = f"meshnode-provider --from-literal=OPENAI_BASE_URL={URL}"
    user("cd ..\n" + block("start-the-servers").replace("meshnode-provider", vendor_flags))
    forward_port(user)
    _, invite, join = block("connect-your-laptop").splitlines()
    user(join.replace("TOKEN", re.search(r"meshnode join (\S+)", user(invite))[1]))
    note("the servers are ready")


def start_workers():
    run(block("run-a-sweep").splitlines()[1] + "\nkubectl rollout status deployment meshnode-workers")


def stop_workers():
    run(block("stop-the-job-hosts") + f"kubectl wait --for=delete pod {WORKERS} --timeout=180s")
    note("the workers are gone")


def replace_volume(user, pod):
    volume = f"kubectl get pvc data-{pod} -o jsonpath={{.spec.volumeName}}"
    before = run(volume)
    run(block("replace-a-servers-volume").replace("meshnode-0", pod))
    assert run(volume) != before
    note(f"{pod} is ready on a new volume")


def reconnect(user):
    succeeds("timeout 5 bash -c 'read </dev/tcp/127.0.0.1/7800'")  # the forwarder exits once it finds its pod gone
    forward_port(user)
    wait_until(lambda: "grid" in user("sleep 1; meshnode runs list || true"), "the laptop's connection")
    note("the laptop is connected again")


def check_out_of_memory(user):
    allocate = "python -c \"b'x' * (3 << 30)\""
    for command, reason in [(allocate, "137: it ran out"), (f"{allocate} || exit 1", "1: its host ran out")]:
        with pytest.raises(AssertionError, match=f"exited with {reason} of memory"):
            user(f"meshnode submit --out failed -- sh -c {shlex.quote(command)}")


def check_jobs_on_servers(user):
    """Uncomment the manifest's setting. The second restart mounts volumes that have an apps folder."""
    manifest = (ROOT / "docker/kubernetes.yaml").read_text()
    run("kubectl apply -f -", manifest.replace("# - {name: MESHNODE_ACCEPT_APPS", "- {name: MESHNODE_ACCEPT_APPS"))
    run("kubectl rollout status statefulset meshnode")
    run("kubectl rollout restart statefulset meshnode && kubectl rollout status statefulset meshnode")
    reconnect(user)
    assert "team: accounts" in user(SUBMIT.splitlines()[0])


def test_a_sweep_outlasts_all_workers_and_all_volumes(user, vendor):
    start_mesh(user)
    with pytest.raises(AssertionError, match="accept-apps"):
        user("meshnode submit script.py 0")

    vendor.hold_midway(SEEDS[8:])
    user(block("run-a-sweep"))
    vendor.wait_until_holding()
    stop_workers()
    vendor.held.clear()
    start_workers()
    user("meshnode runs wait grid")
    note("the sweep is done")
    follow_the_readme(user)
    check_out_of_memory(user)
    stop_workers()

    for number in range(3):
        replace_volume(user, f"meshnode-{number}")
    reconnect(user)
    user(block("get-the-results"))
    check_results(user, SEEDS)
    vendor.check_bill(SEEDS)
    check_jobs_on_servers(user)
