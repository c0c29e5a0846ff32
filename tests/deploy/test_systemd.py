"""docker/meshnode.service, installed as its head says, in a container that boots systemd."""

import re

from tests.deploy.lab import REQUESTS, ROOT, follow_the_readme, join, note, run, start_host, succeeds
from tests.deploy.vendor import KEY, URL
from tests.support.waiting import wait_until

MESHNODE = "docker exec -u meshnode host env -i MESHNODE_RUNTIME_DIR=/run/meshnode /opt/meshnode/bin/meshnode"
BOOT = "umount --recursive /sys/fs/cgroup && mount -t cgroup2 cgroup2 /sys/fs/cgroup && exec /sbin/init"


def as_root(commands):
    return run(f"docker exec -i -w /root -e OPENAI_API_KEY={KEY} host sh -e", commands)


def wait_for_node():
    wait_until(lambda: succeeds(f"{MESHNODE} vars list"), "the node")


def test_a_job_outlasts_a_reboot(user, vendor):
    # SYS_ADMIN lets systemd apply the unit's hardening. Unlike --privileged, it leaves /proc/sys read-only.
    options = "--cap-add SYS_ADMIN --cgroupns private --tmpfs /run --stop-signal RTMIN+3 -e container=docker"
    start_host("host", f"{options} -v {ROOT}/docker:/root/docker:ro", f"sh -c '{BOOT}'")
    wait_until(lambda: succeeds("docker exec host systemctl is-active multi-user.target"), "systemd")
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

    vendor.hold_midway([1])
    user("meshnode submit --name job --budget-usd 1 script.py 1")
    vendor.wait_until_holding()
    note("rebooting")
    run("docker restart --time 170 host")
    vendor.held.clear()
    wait_for_node()
    note("the node is back")
    wait_until(lambda: "done" in user("meshnode runs status job || true"), "the job")
    user("meshnode runs wait job --out results")
    assert (user.folder / "results/result.txt").read_text() == f"{REQUESTS} answers for 1"
    vendor.check_bill([1])
