"""Members whose UDP is blocked after they have joined move to a relay, and return when it works again."""

import json

import pytest

from tests.netns.site import open_site
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(600)]

APP = """
import meshnode

app = meshnode.App()

@app.on_query("who")
def who(payload, context):
    return True
"""


@pytest.fixture
def site(tmp_path):
    with open_site(tmp_path, "local") as site:
        (tmp_path / "app.py").write_text(APP)
        site.lab.environment |= {"MESHNODE_WORKERS": "0", "MESHNODE_APP": f"{tmp_path}/app.py:app"}
        site.start_and_wait("a")
        join(site, "b")
        yield site


def join(site, host, *flags):
    site.add_host(host, f"10.77.0.{'abcd'.index(host) + 1}")
    site.start_and_wait(host, "--seed", "10.77.0.1:7700", *flags)


def block(site, hosts, chains=("INPUT", "OUTPUT")):
    for host in hosts:
        for chain in chains:
            site.sh(host, f"iptables -A {chain} -p udp -j DROP")


def relayed(site, hosts):
    return "".join(host for host in hosts if "outbound_only" in site.network(host))


def wait_for_queries(site, hosts):
    def reaches_all(host):
        responses = json.loads(site.succeed(host, "query", "who", "--timeout", "1", "--json"))
        return {one["name"] for one in responses} == set(hosts)

    wait_until(lambda: all(map(reaches_all, hosts)), "every member to respond to every other")


@pytest.mark.parametrize("chain", ["INPUT", "OUTPUT"])
def test_a_member_uses_a_relay_while_its_udp_is_blocked(site, chain):
    join(site, "c")
    site.wait_together(*"abc")
    block(site, "c", [chain])
    wait_for_queries(site, "abc")
    assert relayed(site, "abc") == "c"
    assert "UDP" in (site.lab.folder / "c.log").read_text()
    site.sh("c", "iptables -F")
    wait_until(lambda: not relayed(site, "abc"), "c to leave its relay")
    wait_for_queries(site, "abc")


def test_of_two_members_the_newer_one_moves(site):
    block(site, "b")
    wait_for_queries(site, "ab")
    assert relayed(site, "ab") == "b"


@pytest.mark.parametrize("blocked", ["a", "abc"])
def test_a_blocked_relay_does_not_isolate_its_members(site, blocked):
    join(site, "c")
    join(site, "d", "--outbound-only")
    site.wait_together(*"abcd")
    block(site, blocked)
    wait_for_queries(site, "abcd")


def test_a_member_that_reaches_no_relay_reports_it(site):
    join(site, "c")
    site.wait_together(*"abc")
    site.sh("c", "iptables -A OUTPUT -p tcp --dport 7700 -j REJECT --reject-with tcp-reset")
    block(site, "c")
    wait_until(lambda: "UDP" in site.network("c").get("problem", ""), "the degraded health")
    site.sh("c", "iptables -F")
    wait_until(lambda: site.network("c")["status"] == "ok", "the recovery")
