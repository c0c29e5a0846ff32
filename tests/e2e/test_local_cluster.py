"""The cluster of `meshnode cluster up` is a whole mesh, which commands and scripts find alike."""

import asyncio
import os
import re
import shutil
import signal
import sys
from pathlib import Path

import httpx
import pytest

from meshnode.core.host.node_registry import process_start
from meshnode.testing.processes import spawn_node, wait_ready
from tests.e2e.laptop import ONE_NODE
from tests.meshnode.models.stub import Stub, chat_handler, silence
from tests.support.ports import free_base
from tests.support.waiting import until, wait_until

HI = "messages=[{'role': 'user', 'content': 'hi'}]"
APP = """\
import meshnode
app = meshnode.App()
app.program("ask")(lambda: lambda inputs, session: {"answer": session.models.chat("gpt-4o-mini", "hi").text})
"""
CACHED = """\
import dspy, meshnode
app = meshnode.App()
app.program("ask")(lambda: lambda inputs: dspy.cache.put({"prompt": "private"}, "response") or {"answer": "yes"})
"""


def kill(*processes):
    for process in processes:
        os.kill(process["pid"], signal.SIGKILL)
    wait_until(lambda: not any(process_start(one["pid"]) for one in processes), "the processes to end")


def test_first_mistakes_get_advice(laptop):
    project = laptop.home / "project"
    project.mkdir()
    (project / "job.py").touch()
    assert "did you mean 'job.py'?" in laptop("submit jbo.py", code=1, folder=project).stderr
    assert "did you mean '--version'?" in laptop("version", code=2).stderr
    error = laptop("submit job.py", code=1, folder=project).stderr
    assert all(advice in error for advice in ("cluster up", "--accept-apps", "--here"))


def test_a_script_finds_the_cluster(laptop):
    laptop(f"{ONE_NODE} --accept-apps")
    laptop("vars register shared int 1")
    assert laptop.connect() == (["shared"], "")
    assert "meshnode cluster up --stand-in" in laptop("models").stderr
    for command, advice in (("down", "cluster down"), ("logs", "cluster logs"), ("restart", "cluster up")):
        assert f"meshnode {advice}" in laptop(command, code=1).stderr
    assert "meshnode cluster logs node-1" in laptop("logs node-1", code=1).stderr
    assert "waiting" not in laptop("raft remove node-9", code=1).stderr
    assert "did you mean 'node-1'?" in laptop("status --node node1", code=1).stderr


@pytest.mark.slow
def test_whatever_runs_apart_from_the_cluster_says_so(laptop):
    (node,) = laptop.json(ONE_NODE)
    laptop("vars register in_cluster int 1")
    assert laptop.connect("seeds=()") == ([], "")
    assert laptop.connect(repr(node["gossip"])) == (["in_cluster"], "")
    assert laptop.connect(f"port={free_base()}") == (["in_cluster"], "")
    assert laptop.connect("data_dir='own'") == (["in_cluster"], "")
    main = "async def main():\n async with meshnode.CoreNode(meshnode.Config(port=0)): pass"
    assert "apart from the local cluster" in laptop.python(f"import asyncio\n{main}\nasyncio.run(main())").stderr
    assert "cluster" not in laptop("exec --no-mesh -- true").stderr

    assert "not in the local cluster" in laptop(f"up --port {free_base()} --bind 127.0.0.1").stderr
    assert laptop("vars register saved int 1").stderr.count("not the local cluster") == 1
    assert laptop("vars get in_cluster --node node-1").stderr == ""
    variables, warnings = laptop.connect()
    assert variables == ["saved"]
    assert "not the local cluster" in warnings
    assert "meshnode cluster down" in laptop("down").stderr
    assert laptop("vars get in_cluster").stdout == "1\n"
    assert laptop.connect() == (["in_cluster"], "")

    kill(node)
    assert "meshnode up" in laptop.refusal()


@pytest.mark.slow
def test_a_script_finds_a_node_that_was_started_by_hand_unless_that_is_ambiguous(laptop):
    files = (laptop.home / "node.log", laptop.home / "node.ready")
    node = spawn_node("by-hand", ["--port=0"], *files, environment=laptop.environment)
    try:
        wait_ready(node)
        laptop("vars register shared int 1")
        assert laptop.connect() == (["shared"], "")
        laptop(ONE_NODE)
        laptop("vars list", code=1)
        assert "several meshes" in laptop.refusal()
    finally:
        kill(node)


@pytest.mark.slow
def test_killed_nodes_return_with_their_state_ports_and_flags(laptop):
    (laptop.home / "app.py").write_text(APP)
    (laptop.home / "data.jsonl").write_text('{"question": "hi", "answer": "unknown"}\n')
    first = laptop.json("cluster up --app app:app --stand-in")
    laptop("vars register kills int 1")
    for count in (2, 3):
        kill(*laptop.json("cluster status")[:count], laptop.record()["stand_in"])
        assert "the stand-in model again" in laptop("cluster status", code=1).stderr
        assert "meshnode cluster up" in laptop("status --node node-1", code=1).stderr
        assert "meshnode cluster up" in laptop("vars get kills --consistency linearizable", code=1).stderr
        assert "warning" not in laptop("cluster up", folder=Path("/")).stderr
        assert laptop("vars get kills --consistency linearizable").stdout == f"{count - 1}\n"
        laptop(f"vars set kills {count}")
    assert [node["http"] for node in laptop.json("cluster status")] == [node["http"] for node in first]
    for flags in ("", "--app app:app"):
        assert laptop.json(f"eval ask data.jsonl --metric exact {flags}")["score"] == 100

    record = laptop.record()
    laptop("cluster down")
    assert process_start(record["stand_in"]["pid"]) is None
    assert "warning" not in laptop("cluster up -n 1").stderr
    assert len(laptop.json("cluster status")) == 3
    assert laptop("vars get kills --consistency linearizable").stdout == "3\n"


@pytest.mark.slow
def test_a_provider_brings_a_mesh_key_and_is_remembered_until_down(laptop):
    before = laptop.json(ONE_NODE)
    laptop("vars register shared int 1")
    assert "OPENAI_API_KEY is not set" in laptop(f"{ONE_NODE} --provider openai", code=2).stderr
    assert "only one of them" in laptop(f"{ONE_NODE} --provider openai --stand-in", code=2).stderr
    assert "--workers 1" in laptop(f"{ONE_NODE} --accept-apps --workers 0", code=2).stderr
    assert "writable" in laptop(f"{ONE_NODE} --data-dir /dev/null/data", code=2).stderr
    assert "still apply to node-1" in laptop(f"{ONE_NODE} --data-dir late").stderr
    assert laptop.json("cluster status") == before

    laptop(f"{ONE_NODE} --stand-in")
    assert "the stand-in model responds" in laptop("cluster status").stderr
    stand_in = laptop.record()["stand_in"]
    assert "OPENAI_API_KEY is not set" in laptop(f"{ONE_NODE} --provider openai", code=2).stderr
    vendor = {"OPENAI_API_KEY": "made-up-secret", "OPENAI_BASE_URL": f"http://127.0.0.1:{free_base()}/v1"}
    notices = laptop(f"{ONE_NODE} --provider openai", **vendor).stderr
    assert "restarting" in notices
    assert "cluster.json, which only you can read" in notices
    assert process_start(stand_in["pid"]) is None
    assert "started 0 nodes" in laptop(ONE_NODE).stderr
    kill(*laptop.json("cluster status"))
    (node,) = laptop.json(ONE_NODE)
    assert b"OPENAI_API_KEY=made-up-secret" in Path(f"/proc/{node['pid']}/environ").read_bytes()
    assert laptop.json("keys list")[0]["key"] in laptop("status").stdout
    assert laptop("vars get shared").stdout == "1\n"

    assert f"the data stays in {laptop.home / 'late'}" in laptop("cluster down").stderr
    assert [file for file in laptop.home.rglob("*") if file.is_file() and b"made-up-secret" in file.read_bytes()] == []
    laptop(ONE_NODE)
    assert laptop("vars get shared").stdout == "1\n", "this node was older than --data-dir"


def test_the_data_outlasts_down_and_the_cache_until_it_is_deleted(laptop):
    laptop(f"{ONE_NODE} --accept-apps")
    laptop("vars register kept int 1")
    key = laptop.json("keys list")
    (before,) = laptop.json("cluster status")
    assert laptop("cluster down").stderr.endswith("meshnode cluster up -n 1 --accept-apps\n")
    assert laptop.json("cluster status") == []
    assert "seeds=()" in laptop.refusal()
    assert "--no-mesh" in laptop("exec -- true", code=2).stderr
    laptop("exec --no-mesh -- true")

    shutil.rmtree(laptop.home / ".cache")
    assert laptop.json(ONE_NODE)[0]["http"] == before["http"]
    assert laptop("vars get kept").stdout == "1\n"
    assert laptop.json("keys list") == key

    assert "deleted" in laptop("cluster down --delete").stderr
    assert laptop.connect() == ([], "")
    laptop(ONE_NODE)
    laptop("vars get kept", code=1)


@pytest.mark.slow
def test_deleting_one_cluster_spares_the_other_and_the_users_files(laptop):
    laptop(ONE_NODE)
    laptop("vars register usual int 1")
    laptop("cluster down")
    laptop(f"{ONE_NODE} --data-dir kept --accept-apps")
    laptop("vars get usual", code=1)
    laptop("vars register kept int 1")
    (laptop.home / "kept/notes.txt").touch()
    laptop("cluster down")
    laptop(ONE_NODE)
    assert laptop("vars get kept").stdout == "1\n"

    assert f"deleted the cluster's data in {laptop.home / 'kept'}" in laptop("cluster down --delete").stderr
    assert "deleted" not in laptop("cluster down --delete").stderr
    assert os.listdir(laptop.home / "kept") == ["notes.txt"]
    laptop(ONE_NODE)
    assert laptop("vars get usual").stdout == "1\n"


@pytest.mark.slow
def test_a_machine_that_failed_to_join_founds_no_mesh_of_its_own(laptop):
    laptop("keygen")
    flags = f"--mesh-key mesh.key --seed 127.0.0.1:{free_base()} --port {free_base()} --bind 127.0.0.1 --join-timeout 1"
    assert "The setup is saved" in laptop(f"up {flags}", code=1).stderr
    assert "cannot join" in laptop("up", code=1).stderr
    assert "cannot join" in laptop("exec -- true", code=1, MESHNODE_JOIN_TIMEOUT_S="1").stderr
    laptop("down --leave")
    laptop("exec -- true")


def test_another_user_can_neither_read_nor_join(laptop):
    hints = laptop(ONE_NODE).stderr
    (node,) = laptop.json("cluster status")
    laptop("vars register note str private")
    url = f"http://{node['http']}"
    with httpx.Client(base_url=url, trust_env=False) as browser:
        assert browser.get("/variables").status_code == 401
        for output in (hints, laptop("dashboard").stdout):
            browser.cookies.clear()
            code = re.search(rf"{url}/#sign-in=(\S+)", output)[1]
            browser.post("/sign-in", headers={"Authorization": f"Bearer {code}"})
            assert "private" in browser.get("/variables").text
        kill(node)
        laptop(ONE_NODE)
        assert "private" in browser.get("/variables").text, "the session outlasts a restart"
    assert laptop("dashboard --no-sign-in").stdout == f"{url}/\n"

    other = {"HOME": str(laptop.home / "other"), "MESHNODE_RUNTIME_DIR": "", "MESHNODE_JOIN_TIMEOUT_S": "2"}
    assert laptop(f"dashboard --node {node['http']}", **other).stdout == f"{url}/\n"
    for insecure in ("0", "1"):
        laptop(f"vars get note --seed {node['gossip']}", code=1, MESHNODE_INSECURE=insecure, **other)
    assert laptop.connect(repr(node["gossip"])) == (["note"], "")
    assert "no key of its own" in laptop("invite", code=1).stderr


@pytest.mark.slow
@pytest.mark.parametrize("command", ["run ask --input {}", "run ask --input {} --app cached:app --no-mesh"])
def test_a_response_cache_that_workers_create_is_private(laptop, command):
    (laptop.home / "cached.py").write_text(CACHED)
    if "--app" not in command:
        laptop(f"{ONE_NODE} --app cached:app")
    laptop(command)
    assert list((laptop.home / ".dspy_cache").iterdir())
    assert (laptop.home / ".dspy_cache").stat().st_mode & 0o077 == 0


@pytest.mark.slow
def test_a_flag_that_fails_is_not_remembered(laptop):
    kill(*laptop.json(ONE_NODE))
    laptop(f"{ONE_NODE} --app nowhere:app", code=1)
    assert "started 1 node;" in laptop(ONE_NODE).stderr


@pytest.mark.slow
async def test_the_stand_in_does_not_pass_for_the_vendor(laptop):
    def ask(**variables):
        return asyncio.to_thread(laptop, f"exec -- {sys.executable} ask.py", **variables)

    (laptop.home / "ask.py").write_text("import dspy\nprint(dspy.LM('openai/gpt-4o-mini', model_type='chat')('hi'))")
    laptop(f"{ONE_NODE} --stand-in")
    done = await ask(OPENAI_API_KEY="made-up")
    assert "unknown" in done.stdout
    assert "stand-in responds in place of OpenAI" in done.stderr
    assert laptop.python("import dspy\nprint(len(dspy.cache.disk_cache))").stdout == "0\n"

    async with Stub(chat_handler("real")) as server:
        vendor = {"OPENAI_API_KEY": "made-up", "OPENAI_BASE_URL": server.base}
        assert "real" in (await ask(**vendor)).stdout
        script = laptop.home / "ask.py"
        script.write_text(f"import os\nos.environ.update({vendor})\n{script.read_text()}")  # as `load_dotenv` does
        assert "real" in (await ask()).stdout


@pytest.mark.slow
@pytest.mark.parametrize("model", ["gpt-4o-mini", "openai/gpt-4o-mini"])
async def test_the_stand_ins_responses_replay_only_in_its_place(laptop, model):
    (laptop.home / "ask.py").write_text(f"import openai\nprint(openai.chat.completions.create(model={model!r}, {HI}))")
    again = f"exec --reuse first -- {sys.executable} ask.py"
    laptop(f"{ONE_NODE} --stand-in")
    laptop(f"exec --name first -- {sys.executable} ask.py")
    summary = laptop(again).stderr
    assert "0 new responses" in summary
    assert "warning" not in summary

    async with Stub(chat_handler("real")) as server:
        vendor = {"OPENAI_API_KEY": "made-up", "OPENAI_BASE_URL": server.base}
        await asyncio.to_thread(laptop, f"{ONE_NODE} --provider openai", **vendor)
        done = await asyncio.to_thread(laptop, again)
    assert "content='real'" in done.stdout
    assert "came from the stand-in model" in done.stderr


@pytest.mark.slow
async def test_down_ends_a_run_that_waits_for_its_model(laptop):
    (laptop.home / "app.py").write_text(APP)
    (laptop.home / "data.jsonl").write_text('{"question": "hi", "answer": "hi"}\n')
    async with Stub(silence) as server:
        vendor = {"OPENAI_API_KEY": "made-up", "OPENAI_BASE_URL": server.base}
        await asyncio.to_thread(laptop, f"{ONE_NODE} --provider openai --app app:app", **vendor)
        laptop("eval ask data.jsonl --metric exact --detach --name stuck")
        waiting = asyncio.create_task(asyncio.to_thread(laptop, "runs wait stuck", code=1))
        await until(lambda: any(one.body for one in server.asked), "the model request")
        assert (await asyncio.to_thread(laptop.json, "cluster down"))["forced"] == []
        assert "the local cluster is down" in (await waiting).stderr
