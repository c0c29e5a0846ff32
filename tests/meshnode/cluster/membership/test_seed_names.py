"""One name for several servers gives one mesh. Loopback addresses stand for their hosts."""

import asyncio
import random
import sys
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from meshnode.cluster.membership import join, seed_outcomes, service
from meshnode.cluster.membership.udp_transport import UdpTransport
from meshnode.errors import JoinError
from tests.meshnode.cluster.membership.mesh import Mesh
from tests.support.ports import free_base
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")

HOSTS = A, B, C = ("127.0.0.9", "127.0.0.10", "127.0.0.11")
D, E = "127.0.0.12", "127.0.0.13"


class Site:
    """Servers whose seed resolves to `hosts`, in another order each time."""

    def __init__(self, mesh):
        self.mesh = mesh
        self.port = free_base()
        self.seed = f"mesh.test:{self.port}"
        self.hosts = HOSTS
        self.lookups = 0

    def resolve(self):
        self.lookups += 1
        return [(host, self.port) for host in random.sample(self.hosts, len(self.hosts))]

    async def founds(self, host, timeout_s=60, expect=None, seeds=None, mesh_id=None):
        peer = await self.mesh.start(host, host=host, port=self.port, join=False)
        peer.membership.mesh_id = mesh_id
        seeds = [self.seed] if seeds is None else [f"{one}:{self.port}" for one in seeds]
        return await peer.membership.join(seeds, timeout_s, expect=expect)


@pytest.fixture
async def site(monkeypatch):
    usual = UdpTransport.resolve

    async def resolve(transport, address):
        return site.resolve() if address == site.seed else await usual(transport, address.removeprefix("alias-"))

    monkeypatch.setattr(UdpTransport, "resolve", resolve)
    monkeypatch.setattr(seed_outcomes, "is_local_address", lambda _: False)
    async with Mesh() as mesh:
        site = Site(mesh)
        yield site


async def test_the_lowest_address_founds_the_mesh(site):
    assert await asyncio.gather(*map(site.founds, HOSTS)) == [True, False, False]
    await until(site.mesh.converged)


async def test_expected_servers_wait_for_the_name_to_grow(site):
    site.hosts = HOSTS[:1]
    first = asyncio.create_task(site.founds(HOSTS[0], expect=3))
    await until(lambda: site.lookups > 1 or first.done(), "a second lookup")
    site.hosts = HOSTS
    assert sum(await asyncio.gather(first, *(site.founds(host, expect=3) for host in HOSTS[1:]))) == 1
    await until(site.mesh.converged)


async def test_the_lowest_address_joins_an_existing_mesh(site):
    await site.mesh.start("earlier", host=HOSTS[2], port=site.port)
    assert not await site.founds(HOSTS[0])


async def test_the_error_names_the_missing_founder(site):
    with pytest.raises(JoinError, match=f"only {HOSTS[0]}:{site.port}, the first seed"):
        await site.founds(HOSTS[1], timeout_s=3)


@pytest.mark.parametrize(
    ("seeds", "running", "expect", "silent"),
    [
        (None, [], None, [B, C]),
        ([A, B], [], None, [B]),
        ([A, B, C], [], 1, [B, C]),
        ([A, f"alias-{A}", B], [], None, [B]),
        ([A, B, f"alias-{B}", C, D], [B], None, [C, D]),
        ([A, B, C, D, E], [B], 2, [C, D, E]),
    ],
)
async def test_a_minority_of_the_seeds_waits_and_says_for_whom(site, seeds, running, expect, silent, monkeypatch):
    warnings = []
    monkeypatch.setattr(join, "log", SimpleNamespace(warning=lambda event, **_: warnings.append(event)))
    for host in running:
        await site.mesh.start(host, host=host, port=site.port, join=False)
    # In any one round, a stall can make a running seed look silent too.
    expected = f"waiting for {', '.join(f'{one}:{site.port}' for one in silent)};"
    joining = asyncio.create_task(site.founds(A, expect=expect, seeds=seeds))
    await until(lambda: joining.done() or any(expected in one for one in warnings), expected)
    assert joining.cancel(), joining.result()
    await asyncio.wait([joining])


@pytest.mark.parametrize("seeds", [None, [A, B, C], [A, B, C, f"alias-{C}"]])
async def test_the_founder_waits_only_until_most_seeds_run(site, seeds, monkeypatch):
    warnings = []
    monkeypatch.setattr(join, "log", SimpleNamespace(warning=lambda event, **_: warnings.append(event)))
    first = asyncio.create_task(site.founds(A, seeds=seeds))
    await until(lambda: warnings or first.done(), "the warning")
    assert f"waiting for {B}:{site.port}, " in warnings[0]
    assert await asyncio.gather(first, site.founds(B, seeds=seeds)) == [True, False]


@pytest.fixture(params=["today", "0.9.0"])
def release(request, monkeypatch):
    """The release whose rejections the seeds send."""

    usual = service.Membership.respond_to_join

    def respond_as_before(membership, request):
        answer = usual(membership, request)
        return replace(answer, has_mesh=None, may_found=False) if isinstance(answer, join.JoinRejection) else answer

    if request.param == "0.9.0":
        monkeypatch.setattr(service.Membership, "respond_to_join", respond_as_before)


@pytest.mark.usefixtures("release")
async def test_a_server_with_a_new_disk_waits_for_those_that_restart_with_it(site):
    returning = (site.founds(host, mesh_id="m" * 32) for host in (B, C))
    assert await asyncio.gather(site.founds(A), *returning) == [False] * 3
    assert {peer.membership.mesh_id for peer in site.mesh.peers} == {"m" * 32}


@pytest.mark.usefixtures("release")
async def test_seeds_of_either_release_help_to_found_a_mesh(site):
    assert await asyncio.gather(*map(site.founds, HOSTS)) == [True, False, False]


async def test_servers_that_each_list_themselves_first_found_one_mesh(site):
    orders = ([A, B, C], [B, C, A], [C, A, B])
    assert sum(await asyncio.gather(*(site.founds(seeds[0], seeds=seeds) for seeds in orders))) == 1
    await until(site.mesh.converged)


async def test_a_server_does_not_wait_for_its_own_other_addresses(site, monkeypatch):
    monkeypatch.setattr(seed_outcomes, "is_local_address", lambda _: True)
    assert await site.founds(HOSTS[1])


async def test_a_returning_server_invites_every_address(site):
    returning, *founders = [await site.mesh.start(host, host=host, port=site.port) for host in HOSTS]
    inviters = []
    for founder in founders:
        founder.membership.on_other_mesh = lambda request, _: inviters.append(request.inviter)
    await returning.membership.invite_seeds([site.seed])
    await until(lambda: inviters == [returning.address] * 2, "both invitations")


def test_a_seed_that_was_seen_running_counts_as_a_member_until_it_says_otherwise():
    silent = seed_outcomes.NoNodeFound("no answer", final=False)
    rounds = [
        (silent, set()),
        (seed_outcomes.SeedFailure("another key", final=False), {"b"}),
        (silent, {"b"}),
        (seed_outcomes.SeedFailure("still joining", final=False, joiner="id"), set()),
        (silent, set()),
    ]
    members = set()
    for outcome, expected in rounds:
        members = seed_outcomes.possible_members({"a": seed_outcomes.SeedIsSelf(), "b": outcome}, earlier=members)
        assert members == expected
