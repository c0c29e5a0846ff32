"""A secret in a job's arguments reaches the job, and is neither shown nor stored in clear text."""

import asyncio
import json
import shlex
from functools import partial

import httpx
import pytest

from meshnode.cli.jobs.commands import _upload
from meshnode.core.host.node_registry import LocalNode
from meshnode.core.text.redaction import hide_in_arguments
from meshnode.errors import MeshError
from meshnode.jobs import parts
from meshnode.jobs.request import JobRequest, package
from meshnode.runs.titles import job_title, shown_program
from tests.meshnode.jobs.lab import finish, log_of, started
from tests.meshnode.jobs.scripts import ASK_FOR_TEXT, GATED
from tests.meshnode.models.stub import Stub, completion
from tests.support.waiting import until

KEY, PLAIN = "sk-proj-MadeUp0123456789abcdefghijklmn", "MadeUp42plainValue"
ECHO = "import sys; print(*sys.argv[1:]); open('seen.txt', 'w').write(' '.join(sys.argv[1:]))"


@pytest.mark.parametrize(
    "line",
    [
        f"x.py {KEY}",
        f"x.py --api-key {PLAIN}",
        f"x.py --hf_token={PLAIN}",
        f"x.py --key {PLAIN} --n 3",
        "x.py --password MadeUp",
        "x.py --password '$MadeUp22' --db-password /MadeUp22",
        "x.py --password 'a MadeUp b'",
        f"x.py model.api_key={PLAIN}",
        f"x.py --model-args model=small,api_key={PLAIN}",
        f"x.py --db postgresql://me:{PLAIN}@db/x",
        f"curl -H 'Authorization: Bearer {PLAIN}'",
        f"sh -c 'SEARCH_KEY={PLAIN} run --token {PLAIN}'",
        f"x.py {'a' * 90} postgresql://me:{PLAIN}@db/x",
    ],
)
def test_a_title_has_no_secret_also_if_an_earlier_release_stored_it(line):
    words = shlex.split(line)
    title = job_title(words)
    assert "MadeUp" not in title + shown_program("job", shlex.join(words)[:119] + "…" * (len(line) > 120))
    assert shown_program("job", title) == title


@pytest.mark.parametrize(
    "line",
    [
        "--max-tokens 100 --max-token 10000000 --tokenizer meta-llama/Llama-3-8B",
        "--revision 9fceb02d0ae598e95dc970b74767f19372d61af8 --cache-key 9fceb02d0ae598e95dc970b7",
        "--api-key-file /run/keys/a1 --credentials service-account-1.json --private-key ~/.ssh/id_ed25519",
        "--label-key gold_answer --key f1_macro --mask-token <|mask|> --api-key EMPTY --secret HF_TOKEN",
        "--ask-password --verbose --token $HF_TOKEN --base http://localhost:8000/v1",
    ],
)
def test_ordinary_arguments_stay(line):
    assert hide_in_arguments(line.split()) == line.split()
    assert shown_program("job", line) == line


def files_with_secret(lab):
    """Return the run stores and Raft logs that have one."""
    files = [*lab.folder.glob("*.db*"), *lab.folder.glob("data/**/*")]
    return [one.name for one in files if one.is_file() and b"MadeUp" in one.read_bytes()]


async def test_secrets_in_arguments_variables_and_input_are_sealed_and_erased(lab, monkeypatch):
    node = await lab.start("a", data_dir=lab.folder / "data")
    script = """
import json, os, sys
seen = [sys.argv[1:], [os.environ[name] for name in ("DB_PASSWORD", "DB", "LIMIT")], input()]
open("seen", "w").write(json.dumps(seen)[::-1])
sys.exit(1)
"""
    (lab.folder / "project/job.py").write_text(script)
    monkeypatch.setenv("SEARCH_API_KEY", "MadeUp77exported")
    words = ["--token", PLAIN, f"--label={PLAIN}", "--password", "MadeUp", "MadeUp77exported", "MadeUp too", "[hidden]"]
    env = {"DB_PASSWORD": "MadeUp", "DB": "postgresql://me:MadeUp11@db/x", "LIMIT": "3"}
    options = {"env": env, "stdin": f"{KEY}\n", "secrets": {"GIVEN": "MadeUp too"}}
    job = await node.jobs.submit(["job.py", *words], folder=lab.folder / "project", **options)
    assert (await job.wait()).exit_code == 1
    seen = (await job.download(lab.folder / "out"))["seen"].read_text()
    assert json.loads(seen[::-1]) == [words, list(env.values()), KEY]
    assert files_with_secret(lab) == []
    await until(lambda: parts.SECRETS not in lab.parts("a"))
    await job.resume()  # which must not run the placeholders
    with pytest.raises(MeshError, match=r"secrets were deleted.*--reuse"):
        await job.wait()


async def test_a_paused_job_gets_its_argument_again(lab):
    node = await lab.start("a", data_dir=lab.folder / "data")
    job = await lab.submit(node, f"import sys; assert sys.argv[1][::-1] == {KEY[::-1]!r}\n{GATED}", KEY)
    await started(job)
    await job.pause()
    assert files_with_secret(lab) == []
    lab.gate.touch()
    await job.resume()
    result, _, _ = await finish(job)
    assert result.attempts == 2


async def test_a_job_without_secrets_has_none_to_erase(lab):
    node = await lab.start("a")
    job = await lab.submit(node, ECHO, "--api-key", "EMPTY", "--max-tokens", "10000000", stdin="né\tplaceholder\n")
    assert (await job.stored.spec()).secrets == []


@pytest.mark.parametrize("values", [[KEY, f"{KEY}2", f"{KEY}3"], ["MadeUp", "MadeUpx", "MadeUpy"]])
async def test_members_that_differ_only_in_a_secret_each_reuse_their_own(lab, values):
    node = await lab.start("a")
    (lab.folder / "project/job.py").write_text("")
    sweep = partial(node.jobs.sweep, ["job.py", "--password", "{v}"], folder=lab.folder / "project")
    first = await sweep(each={"v": values})
    await first.wait()
    second = await sweep(each={"v": values}, reuse=first.id)
    await second.wait()
    seeds = [[(await job.stored.spec()).seed for job in one.jobs] for one in (first, second)]
    assert seeds[0] == seeds[1]
    assert files_with_secret(lab) == []


async def test_a_sweeps_value_is_a_secret_if_its_name_says_so(lab):
    node = await lab.start("a", data_dir=lab.folder / "data")
    (lab.folder / "project/job.py").write_text("import sys; print(sys.argv[1])")
    sweep = await node.jobs.sweep(["job.py", "{token}"], each={"token": [PLAIN]}, folder=lab.folder / "project")
    await sweep.wait()
    assert files_with_secret(lab) == []


@pytest.mark.slow
@pytest.mark.real_workers
async def test_a_restarted_script_replaces_a_failed_child_whose_secret_is_erased(lab):
    node = await lab.start("a")
    child = f"import os, sys; assert sys.argv[1][::-1] == {KEY[::-1]!r}; os.stat({str(lab.gate)!r})"
    (lab.folder / "project/child.py").write_text(child)
    script = f"""
import sys, meshnode
with meshnode.connect() as mesh:
    sys.exit(mesh.jobs.submit(["child.py", {KEY[::-1]!r}[::-1]]).wait().exit_code)
"""
    job = await lab.submit(node, script)
    assert (await job.wait()).exit_code == 1
    lab.gate.touch()
    await job.resume()
    await finish(job)
    assert files_with_secret(lab) == []


async def responses(node, run):
    paths = ["/data/runs?whole", "/detached-runs", f"/jobs/{run}", f"/jobs/{run}/log"]
    paths += [f"/data/runs/{run}", f"/data/runs/{run}/records", f"/data/runs/{run}/rows?at=0&whole"]
    async with httpx.AsyncClient(
        base_url=f"http://{node.ready['http']}", headers={"Authorization": f"Bearer {node.token}"}
    ) as client:
        return "".join([(await client.get(path)).raise_for_status().text for path in paths])


@pytest.mark.parametrize("is_earlier_release", [False, True])
async def test_the_job_gets_its_secrets_and_readers_do_not(lab, monkeypatch, is_earlier_release):
    node = await lab.start("a", http=True)
    monkeypatch.setenv("MESHNODE_RUNS", node.detached.store.url)
    if is_earlier_release:
        monkeypatch.setattr(JobRequest, "title", property(lambda request: shlex.join(request.command)))
    job = await lab.submit(node, ECHO, KEY, "--token", PLAIN, "--n", "3")
    await job.wait()
    assert (await job.download(lab.folder / "out"))["seen.txt"].read_text() == f"{KEY} --token {PLAIN} --n 3"
    assert await log_of(job) == "[hidden] --token [hidden] --n 3\n"
    assert "MadeUp" not in await responses(node, job.id)
    assert "MadeUp" not in (await node.jobs.check_reuse(job.id, "", {})).command
    assert (b"MadeUp" in node.mesh.state.machine.runs.dump()) == is_earlier_release


async def test_a_prompt_that_quotes_an_argument_is_stored_without_its_secret(lab, monkeypatch):
    async with Stub(completion(PLAIN)) as server:
        node = await lab.start("a", http=True, models={"small": {"base": server.base}})
        monkeypatch.setenv("MESHNODE_RUNS", node.detached.store.url)
        job = await lab.submit(
            node, f"{ASK_FOR_TEXT}\nimport sys; assert ask(sys.argv[2]) == sys.argv[2]", "--token", PLAIN
        )
        await job.wait()
    shown = await responses(node, job.id)
    assert "<secret ARGUMENT_1>" in shown
    assert "MadeUp" not in shown


async def test_a_sweep_hides_values_that_only_the_submitter_knows_as_secrets(lab, monkeypatch):
    node = await lab.start("a", http=True)
    (lab.folder / "project/job.py").write_text(ECHO)
    with monkeypatch.context() as shell:
        shell.setenv("SEARCH_API_KEY", PLAIN)
        packed = package(["job.py", "{v}"], lab.folder / "project", {"each": {"v": [PLAIN, KEY, "small"]}})
    submitted = await asyncio.to_thread(_upload, packed, LocalNode(node.ready["http"], node.token))
    sweep = await node.jobs.get_sweep(submitted["run"])
    table = await sweep.wait()
    assert [one.values["v"] for one in table.members] == ["[hidden]", "[hidden]", "small"]
    assert [await log_of(one) for one in sweep.jobs] == ["[hidden]\n", "[hidden]\n", "small\n"]
    assert (await sweep.jobs[0].download(lab.folder / "out"))["seen.txt"].read_text() == PLAIN
    assert "MadeUp" not in json.dumps(submitted)
    assert ["MadeUp" in repr(await one.stored.spec()) for one in sweep.jobs] == [False] * 3
    assert b"MadeUp" not in node.mesh.state.machine.runs.dump()
