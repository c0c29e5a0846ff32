"""Starts a one-machine Kubernetes cluster in the sandbox. Headless Services need no kube-proxy, so it has none."""

import json
import secrets
from pathlib import Path

from tests.deploy.lab import ADDRESS, run, start, succeeds
from tests.support.waiting import wait_until

FOLDER = Path("/run/kubernetes")
KUBECONFIG = Path("/run/.kube/config")  # in the sandbox's HOME
VOLUMES = 6  # for three servers, and the replacement of each
#: The kubelet insists on these values. It reads them from files that are mounted over the kernel's.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}
CONTAINERD = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:latest"
disable_apparmor = true
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
"""
POD_ADDRESSES = "10.201.0.0/24"
POD_NETWORK = {"type": "bridge", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": POD_ADDRESSES}}
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDNS": [ADDRESS],
    "clusterDomain": "cluster.local",
    "evictionHard": {"memory.available": "100Mi"},
    "failCgroupV1": False,
    "failSwapOn": False,
    "imageGCHighThresholdPercent": 100,  # a deleted image could not be pulled again
    "makeIPTablesUtilChains": False,
    "oomScoreAdj": 0,
    "protectKernelDefaults": True,
}


def start_cluster():
    _start_control_plane()
    _start_node()
    for number in range(VOLUMES):
        _add_volume(f"volume-{number}")
    wait_until(lambda: succeeds("kubectl wait --for=condition=Ready node/sandbox && kubectl get sa default"), "a node")
    run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")


def _write(path, content):
    path = FOLDER / path
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return path


def _start_control_plane():
    token, key = secrets.token_hex(), FOLDER / "accounts.key"
    tokens = _write("tokens.csv", f"{token},admin,admin,system:masters")
    run(f"openssl genrsa -out {key}")
    start("etcd", f"--data-dir={FOLDER}/etcd")
    start(
        "kube-apiserver",
        f"--etcd-servers=http://127.0.0.1:2379 --advertise-address={ADDRESS} --cert-dir={FOLDER} "
        f"--token-auth-file={tokens} --service-account-key-file={key} --service-account-signing-key-file={key} "
        "--service-account-issuer=https://sandbox --kubelet-preferred-address-types=InternalIP",
    )
    wait_until((FOLDER / "apiserver.crt").exists, "the API server's certificate")
    run(f"""
        kubectl config set-cluster lab --server=https://{ADDRESS}:6443 --certificate-authority={FOLDER}/apiserver.crt
        kubectl config set-credentials admin --token={token}
        kubectl config set-context lab --cluster=lab --user=admin
        kubectl config use-context lab
    """)
    wait_until(lambda: succeeds("kubectl get --raw /readyz"), "the API server")
    start("kube-scheduler", f"--kubeconfig={KUBECONFIG} --leader-elect=false")
    start("kube-controller-manager", f"--kubeconfig={KUBECONFIG} --leader-elect=false")
    zone = (
        f".:53 {{\nbind {ADDRESS}\nkubernetes cluster.local {{\nkubeconfig {KUBECONFIG} lab\nttl 30\n}}\ncache 30\n}}"
    )
    start("coredns", f"-conf {_write('Corefile', zone)}")


def _start_node():
    _write("/etc/cni/net.d/pods.conflist", {"cniVersion": "0.4.0", "name": "pods", "plugins": [POD_NETWORK]})
    # With an address of its own, the bridge does not change it whenever a pod comes or goes.
    run("ip link add cni0 address 02:00:00:00:00:01 type bridge")
    start("containerd", f"--root={FOLDER}/containerd --config={_write('containerd.toml', CONTAINERD)}")
    run("docker build -t pause -", 'FROM debian\nENTRYPOINT ["sleep", "infinity"]')
    wait_until(lambda: succeeds("ctr version"), "containerd")
    run("docker save meshnode pause | ctr --namespace k8s.io images import -")
    for name, value in KERNEL_SETTINGS.items():
        run(f"mount --bind {_write(name, value)} /proc/sys/{name}")
    config = _write("kubelet.json", KUBELET)
    start("kubelet", f"--kubeconfig={KUBECONFIG} --config={config} --node-ip={ADDRESS} --root-dir={FOLDER}/kubelet")


def _add_volume(name):
    """Add a `local` volume, because the kubelet does not apply `fsGroup` to a `hostPath`."""
    run(f"mkdir {FOLDER / name} && mount -t tmpfs -o size=10g,mode=755 tmpfs {FOLDER / name}")
    here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["sandbox"]}]}
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "10Gi"},
        "local": {"path": str(FOLDER / name)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}},
    }
    volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}
    run("kubectl create -f -", json.dumps(volume))
