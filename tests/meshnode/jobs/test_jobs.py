"""Jobs on in-process nodes, each with its own run store."""

import asyncio
import json
import os

import psutil
import pytest

from consensus.machines.ledger import NANO
from meshnode.errors import InvalidInput, MeshError, Unreachable
from meshnode.jobs import parts
from meshnode.jobs.host import JobCounts
from meshnode.server.prometheus import exporter
from meshnode.shipping import project_cache
from tests.meshnode.jobs.lab import log_of, reason_of, started
from tests.meshnode.jobs.scripts import SECRET
from tests.support.waiting import until


async def test_a_job_gets_its_files_arguments_and_secrets_but_not_the_nodes_environment(lab, monkeypatch):
    monkeypatch.setenv("OF_THE_NODE", "private")  # the submitter shares it, so the script must not name it
    await lab.start("host")
    laptop = await lab.start("laptop", accepts=False, role="client")
    (lab.folder / "project/data.bin").write_bytes(data := os.urandom(1_500_000))
    script = """
import json, os, shutil, sys
print("key:", os.environ["SEARCH"])
shutil.copy("data.bin", "copy.bin")
json.dump([sys.argv[1:], os.environ.get("OF_THE" + "_NODE"), os.environ["SEARCH"][::-1]], open("seen.json", "w"))
sys.exit(7)
"""
    job = await lab.submit(laptop, script, "--name", "a b", secrets={"SEARCH": SECRET}, name="tuning")
    result = await (await laptop.detached.get("tuning")).wait()
    assert (result.exit_code, result.host, (await job.progress()).status) == (7, "host", "failed")
    assert await log_of(job) == "key: [hidden]\n"
    saved = await job.download(lab.folder / "out")
    assert list(saved) == ["copy.bin", "seen.json"]
    assert saved["copy.bin"].read_bytes() == data
    assert json.loads(saved["seen.json"].read_text()) == [["--name", "a b"], None, SECRET[::-1]]
    assert b"".join([one async for one in await job.stored.open_file("seen.json")]) == saved["seen.json"].read_bytes()
    await until(lambda: parts.SECRETS not in lab.parts("host"))
    assert not any(SECRET.encode() in file.read_bytes() for file in lab.folder.glob("host.db*"))
    assert not list((lab.folder / "host/jobs").iterdir())
    await job.resume()
    with pytest.raises(MeshError, match=r"secrets were deleted.*--reuse"):
        await job.wait()


@pytest.mark.slow
async def test_a_reuse_has_the_same_folder_and_names_changed_packages(lab, monkeypatch):
    host = await lab.start("host")
    (lab.folder / "project/.env").write_text("MODEL=small\nSEARCH_API_KEY=made-up")
    script = "import os; print(os.getcwd(), open('.env').read())"
    first = await lab.submit(host, script)
    assert (await first.wait()).files == []
    note, output = (await log_of(first)).split("\n", 1)
    assert (note, output.split()[1:]) == ("[meshnode: withheld from .env: SEARCH_API_KEY]", ["MODEL=small"])
    monkeypatch.setattr(project_cache, "packages_of", lambda _: {"msgspec": "0"})
    second = await lab.submit(host, script, reuse=first.id)
    await second.wait()
    assert (log := await log_of(second)).endswith(output)
    assert "msgspec 0 instead of" in log


async def test_a_job_restarts_with_its_seed_on_the_remaining_host_that_accepts_it(lab):
    await lab.start("a", tags={"gpu": "yes"})
    await lab.start("b", accepts=False)
    other = await lab.start("c")
    job = await lab.submit(other, tags={"gpu": "yes"}, secrets={"SEARCH": SECRET})
    [first] = await started(job)
    await lab.nodes.crash("a")
    await until(lambda: not psutil.pid_exists(int(first[1])))
    assert (await reason_of(job, "no host with these tags")).status == "queued"
    await lab.start("d", tags={"gpu": "yes"})
    assert (await started(job, 2))[1][2] == first[2]
    lab.gate.touch()
    result = await job.wait()
    assert (result.exit_code, result.host, result.attempts) == (0, "d", 2)
    assert "a" in (await job.progress()).spend_lacks


@pytest.mark.slow
async def test_a_job_with_side_effects_restarts_only_on_request(lab):
    await lab.start("a")
    await lab.start("b")
    other = await lab.start("c")
    job = await lab.submit(lab.nodes["a"], restart="never")
    await started(job)
    job = await other.jobs.get(job.id)
    await lab.nodes.crash("a")
    with pytest.raises(MeshError, match="--restart never"):
        await job.wait()
    assert (await log_of(job)).count("started") == 1
    lab.gate.touch()
    await job.resume()
    assert (await job.wait()).attempts == 2


@pytest.mark.slow
async def test_jobs_queue_for_a_slot_and_move_to_a_host_with_room(lab):
    node = await lab.start("a", job_slots=1)
    first = await lab.submit(node)
    [[_, pid, _]] = await started(first)
    second, third = await lab.submit(node), await lab.submit(node)
    assert (await reason_of(third, "all job slots are taken on a")).status == "queued"
    await third.pause()
    await lab.start("b", job_slots=1)
    await started(second)
    await third.resume()
    await first.cancel()
    await started(third)
    assert not psutil.pid_exists(int(pid))
    assert [one.path for one in (await first.stored.result()).files] == ["draw.txt"]
    lab.gate.touch()
    assert [(await job.wait()).host for job in (second, third)] == ["b", "a"]


@pytest.mark.slow
async def test_a_job_waits_for_its_first_host_and_keeps_a_copy_on_the_server(lab):
    server = await lab.start("server", accepts=False)
    with pytest.raises(Unreachable, match="or add --here or --wait-for-host"):
        await lab.submit(server)
    jobs = [await lab.submit(server, wait_for_host=True) for _ in range(2)]
    await reason_of(jobs[1], "no host accepts jobs")
    assert await server.jobs.host.count() == JobCounts(queued=2, running=0, slots=0)
    await lab.start("w1", voter="never", job_slots=1)
    await started(jobs[0])
    assert await server.jobs.host.count() == JobCounts(queued=1, running=1, slots=1)
    assert b"\nmeshnode_jobs_queued 1.0" in exporter(server)(await server.jobs.host.count())
    lab.gate.touch()
    assert [(await job.wait()).host for job in jobs] == ["w1", "w1"]
    assert all("server" in one.copies for one in await server.detached.list())


@pytest.mark.slow
async def test_a_job_that_is_claimed_but_not_yet_placed_is_queued(lab, monkeypatch):
    is_claimed = asyncio.Event()

    async def stall(*_):
        is_claimed.set()
        await asyncio.Event().wait()

    monkeypatch.setattr("meshnode.jobs.host.recover_files", stall)
    job = await lab.submit(await lab.start("a"))
    await is_claimed.wait()
    assert (await job.progress()).status == "queued"


async def test_a_job_that_cannot_run_is_rejected_and_leaves_nothing(lab):
    node = await lab.start("plain", accepts=False)
    with pytest.raises(Unreachable, match="--accept-apps"):
        await lab.submit(node)
    await lab.start("host")
    with pytest.raises(Unreachable, match="--tag gpu=yes"):
        await lab.submit(node, tags={"gpu": "yes"})
    with pytest.raises(InvalidInput, match="no run 'earlier'"):
        await lab.submit(node, reuse="earlier")
    assert not await node.detached.list()


async def test_a_jobs_budget_is_in_force_before_its_script_starts(lab):
    host = await lab.start("host")
    job = await lab.submit(host, budget_usd=2)
    await started(job)
    assert host.mesh.state.machine.ledger.rules(f"run {job.id}").money == 2 * NANO
    lab.gate.touch()
    await job.wait()


async def test_a_script_reads_the_submitted_input(lab):
    script = "import getpass, sys; print([input(), getpass.getpass(), len(sys.stdin.read())])"
    job = await lab.submit(await lab.start("a"), script, stdin="né\nplaceholder\n" + "more " * 20_000)
    assert (await job.wait()).exit_code == 0
    assert "['né', 'placeholder', 100000]" in await log_of(job)
