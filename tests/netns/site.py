"""Extends a lab with what real sites have: NAT routers, firewalls, delay and hosts that sleep or move.

    a  10.77.0.1 --+-- switch --+-- router 10.77.0.N == 192.168.1.1 -- host 192.168.1.2
                                `-- ...      (every host behind NAT has the same private address)

No namespace has a route out of the lab.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.e2e.conftest import PATIENCE_S, ROOT
from tests.netns.conftest import Lab, in_lab, ip
from tests.support.commands import COMMANDS
from tests.support.waiting import wait_until

GATEWAY, PRIVATE = "192.168.1.1", "192.168.1.2"


class Site:
    """A lab whose hosts are added one by one, and whose nodes take explicit flags."""

    def __init__(self, lab: Lab, stack: ExitStack) -> None:
        self.lab = lab
        self._stack = stack
        self._outside: dict[str, str] = {}  # the public address of each host behind NAT
        self.require("iptables")

    def require(self, *programs: str) -> None:
        for program in programs:
            if shutil.which(program) is None:
                self.lab.missing(f"`{program}` is missing")

    def sh(self, host: str, script: str) -> str:
        """Run a shell script in a host's network namespace, and return its output."""
        command = ["ip", "netns", "exec", self.lab.namespace(host), "sh", "-ec", script]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, cwd=ROOT)
        assert done.returncode == 0, f"{script}: {done.stderr}"
        return done.stdout

    def spawn(self, host: str, *command: str) -> None:
        """Run a program on a host until the site closes. Its standard input stays open."""
        with (self.lab.folder / f"{host}-programs.log").open("ab") as log:
            process = subprocess.Popen(
                ["ip", "netns", "exec", self.lab.namespace(host), *command],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                cwd=ROOT,
            )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)

    # Topology.

    def _add_namespace(self, name: str) -> None:
        self.lab.names += (name,)
        ip("netns", "add", self.lab.namespace(name))
        self.sh(name, "ip link set lo up")

    def _plug(self, name: str, device: str, address: str) -> None:
        switch = self.lab.namespace("switch")
        self.sh(name, f"ip link add {device} type veth peer name to-{name} netns {switch}")
        self.sh(name, f"ip address add {address}/24 dev {device}; ip link set {device} up")
        self.sh("switch", f"ip link set to-{name} master bridge up")

    def add_host(self, name: str, address: str) -> None:
        self._add_namespace(name)
        self._plug(name, "eth0", address)

    def add_nat(self, name: str, outside: str, *, forwards: str = "") -> None:
        """Put a host, new or not, behind its own router. `forwards` is an iptables match for outgoing connections."""
        router = f"{name}-r"
        if name not in self.lab.names:
            self._add_namespace(name)
        self._add_namespace(router)
        self._plug(router, "wan", outside)
        self._outside[name] = outside
        self.sh(
            router,
            f"""
            ip link add lan type veth peer name home netns {self.lab.namespace(name)}
            ip address add {GATEWAY}/24 dev lan; ip link set lan up
            echo 1 > /proc/sys/net/ipv4/ip_forward
            iptables -t nat -A POSTROUTING -o wan -j MASQUERADE
            iptables -P INPUT DROP; iptables -P FORWARD DROP
            iptables -A FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT
            iptables -A FORWARD -i lan {forwards} -m conntrack --ctstate NEW -j ACCEPT
            """,
        )
        self.sh(name, f"ip address add {PRIVATE}/24 dev home; ip link set home up; ip route add default via {GATEWAY}")

    def delay(self, host: str, one_way_ms: int) -> None:
        """Delay both directions of a host's link. This uses VDE, because not every kernel has netem."""
        self.require("vde_switch", "wirefilter")
        self.sh(
            "switch",
            f"""
            ip tuntap add near mode tap; ip tuntap add far mode tap; ip link add delayed type bridge
            ip link set to-{host} master delayed; ip link set near master delayed up; ip link set delayed up
            ip link set far master bridge up
            """,
        )
        hub = Path(self.lab.temporary, "vde")
        self.spawn("switch", "vde_switch", "--hub", "--tap", "near", "--sock", str(hub))
        wait_until((hub / "ctl").exists, "the VDE hub")
        self.spawn("switch", "wirefilter", "-v", f"{hub}:tap://far", "-d", str(one_way_ms))

    # Faults.

    def expire_nat(self, host: str) -> None:
        """Make a host's router forget its mappings. Linux does so when a masquerading address is removed."""
        address = f"{self._outside[host]}/24 dev wan"
        self.sh(f"{host}-r", f"ip address del {address}; sleep 0.2; ip address add {address}")

    def sleep(self, host: str) -> None:
        """Close the lid of a host behind NAT: its node stops, and nothing there responds."""
        self.sh(f"{host}-r", "ip link set lan down")
        os.kill(self.lab.processes[host].pid, signal.SIGSTOP)

    def wake(self, host: str) -> None:
        self.sh(f"{host}-r", "ip link set lan up")
        os.kill(self.lab.processes[host].pid, signal.SIGCONT)

    # Nodes.

    def start(self, host: str, *flags: str) -> None:
        """Start a node with the README's flags and these. Use `Lab.wait_started` to wait for it."""
        lab = self.lab
        ready = lab.folder / f"{host}.ready"
        ready.unlink(missing_ok=True)
        arguments = ["start", "--bind", "0.0.0.0", "--data-dir", str(lab.folder / f"{host}.data"), *flags]
        arguments += ["--name", host, "--ready-file", str(ready)]
        with (lab.folder / f"{host}.log").open("ab") as log:
            lab.processes[host] = COMMANDS.start(
                *arguments, out=log, err=log, env=lab.variables(host), cwd=ROOT, namespace=lab.namespace(host)
            )

    def start_and_wait(self, host: str, *flags: str) -> None:
        self.start(host, *flags)
        self.lab.wait_started(host)

    def kill(self, host: str) -> None:
        self.lab.processes[host].kill()
        self.lab.processes[host].wait(PATIENCE_S)

    def network(self, host: str) -> dict[str, Any]:
        """The "network" component of a node's health."""
        found: dict[str, Any] = self.lab.ask(host, "/health")["components"]["network"]
        return found

    def wait_together(self, *hosts: str) -> None:
        def together() -> bool:
            return all(self.lab.states(host).get(other) == "alive" for host in hosts for other in hosts)

        wait_until(together, f"{', '.join(hosts)} to see each other alive")

    def succeed(self, host: str, *command: str) -> str:
        """Repeat a command until it succeeds, and return its output."""
        attempts: list[subprocess.CompletedProcess[str]] = []

        def attempt() -> bool:
            attempts.append(self.lab.meshnode(host, *command))
            return attempts[-1].returncode == 0

        try:
            wait_until(attempt, f"`{' '.join(command)}` on {host}")
        except AssertionError as error:
            raise AssertionError(f"{error}: {attempts[-1].stderr}") from None
        return attempts[-1].stdout


@contextmanager
def open_site(folder: Path, profile: str) -> Iterator[Site]:
    """Yield a site with a mesh key and one host, "a", at 10.77.0.1."""
    with in_lab(folder, profile, ("a",)) as lab, ExitStack() as stack:
        lab.environment["XDG_STATE_HOME"] = str(folder / "state")
        yield Site(lab, stack)
