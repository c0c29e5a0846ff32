"""docker/meshnode.service and `up --service`, in a container that boots systemd."""

import re

import pytest

from tests.deploy.lab import REQUESTS, ROOT, follow_the_readme, join, note, run, start_host, succeeds
from tests.deploy.vendor import KEY, URL
from tests.support.waiting import wait_until

MESHNODE = "docker exec -u meshnode host env -i MESHNODE_RUNTIME_DIR=/run/meshnode /opt/meshnode/bin/meshnode"
BOOT = "umount --recursive /sys/fs/cgroup && mount -t cgroup2 cgroup2 /sys/fs/cgroup && exec /sbin/init"


def as_root(commands):
    return run(f"docker exec -i -w /root -e OPENAI_API_KEY={KEY} host sh -e", commands)


def wait_for_node(meshnode=MESHNODE):
    wait_until(lambda: succeeds(f"{meshnode} vars list"), "the node")


def wait_for_boot():
    wait_until(lambda: succeeds("docker exec host systemctl is-active multi-user.target"), "systemd")


def reboot():
    note("rebooting")
    run("docker restart --time 170 host")
    wait_for_boot()


@pytest.fixture(autouse=True)
def _host():
    # SYS_ADMIN lets systemd apply the unit's hardening. Unlike --privileged, it leaves /proc/sys read-only.
    options = "--cap-add SYS_ADMIN --cgroupns private --tmpfs /run --stop-signal RTMIN+3 -e container=docker"
    start_host("host", f"{options} -v {ROOT}/docker:/root/docker:ro", f"sh -c '{BOOT}'")
    wait_for_boot()
    yield
    run("docker rm --force --volumes host")


def check_that_a_job_outlasts_a_reboot(user, vendor):
    """Nobody logs in after the reboot, so only the service can finish the job."""
    vendor.hold_midway([1])
    user("meshnode submit --name job --budget-usd 1 script.py 1")
    vendor.wait_until_holding()
    reboot()
    vendor.held.clear()
    wait_until(lambda: "done" in user("meshnode runs status job || true"), "the job")
    user("meshnode runs wait job --out results")
    assert (user.folder / "results/result.txt").read_text() == f"{REQUESTS} answers for 1"
    vendor.check_bill([1])


def test_the_shipped_unit(user, vendor):
    steps = re.findall(r"^#   (.*)", (ROOT / "docker/meshnode.service").read_text(), re.MULTILINE)
    as_root("\n".join(["meshnode keygen", *steps[2:]]))  # the image already has the package and the user
    wait_for_node()
    as_root(f"""
        test ! -e /var/lib/meshnode/apps
        sed -i -E 's/^# (accept_apps|providers)/\\1/' /etc/meshnode/meshnode.toml
        echo OPENAI_BASE_URL={URL} >>/etc/meshnode/provider.env
        systemctl restart meshnode
    """)
    wait_for_node()
    join(user, run(f"{MESHNODE} invite"))
    follow_the_readme(user)
    check_that_a_job_outlasts_a_reboot(user, vendor)


@pytest.mark.parametrize(("account", "systemctl"), [("root", "systemctl"), ("guest", "systemctl --user")])
def test_up_as_a_service(user, vendor, account, systemctl):
    def log_in(commands):
        return run(
            f"docker exec -i host su - {account}", f"set -e; exec 2>&1; PATH=/opt/meshnode/bin:$PATH; {commands}"
        )

    def node_pid():
        return log_in(f"{systemctl} show --value --property MainPID meshnode-node").strip()

    as_root("useradd --create-home guest")
    started = log_in(
        f"OPENAI_API_KEY={KEY} OPENAI_BASE_URL={URL} meshnode up --service --accept-apps --provider openai"
    )
    if account != "root":  # without polkit, only root can enable lingering
        as_root(re.search(r"run: sudo (.*)", started)[1])
    log_in("meshnode vars register greeting str hello")

    killed = node_pid()
    as_root(f"kill -9 {killed}")
    wait_until(lambda: node_pid() not in ("0", killed), "systemd to start the node again")
    wait_until(lambda: "hello" in log_in("meshnode vars get greeting || true"), "the variable")
    log_in(f"meshnode restart; {systemctl} is-active meshnode-node")

    join(user, log_in("meshnode invite"))
    check_that_a_job_outlasts_a_reboot(user, vendor)

    log_in("meshnode down")
    reboot()
    assert node_pid() == "0"
    log_in(f"meshnode up; {systemctl} is-enabled meshnode-node")
    log_in("meshnode up --unset service")
    assert node_pid() == "0"
    assert "hello" in log_in("meshnode vars get greeting")
