"""One node with a program of each shape, and a model that fills in their fields."""

import asyncio
import contextlib
import json
import re

import dspy
import pytest

import meshnode
from tests.e2e.conftest import Cluster
from tests.meshnode.integrations.dspy.as_alone import shapes
from tests.meshnode.integrations.dspy.vendor import Vendor
from tests.support.waiting import wait_until

TOKEN = "a-made-up-token-for-the-http-api"


def answer(body):
    """Answer an even row correctly, and an odd one only after a demo."""
    prompt = json.dumps(body["messages"])
    *demos, (name, number) = re.findall(r"#(\w+) #(\d+)#", prompt)
    n = int(number)
    is_right = bool(demos) or n % 2 == 0
    signature = dspy.Signature("question -> note") if "`note`" in prompt else shapes.signature_of(name)
    outputs = {"note": "Noted.", "answer": "yes" if is_right else "no"}
    outputs["result"] = shapes.SHAPES[name].value(n if is_right else n + 1)
    if "`calls`" in prompt:
        signature = signature.append("calls", dspy.OutputField(), dspy.ToolCalls)
        outputs["calls"] = dspy.ToolCalls(tool_calls=[])
    adapter = dspy.ChatAdapter() if "[[ ##" in prompt else dspy.XMLAdapter()
    return adapter.format_assistant_message_content(signature, outputs)


@pytest.fixture(scope="package")
def shared_vendor():
    with contextlib.closing(Vendor(answer)) as vendor, pytest.MonkeyPatch.context() as patch:
        patch.setenv("SHAPES_LM", vendor.base)
        yield vendor


@pytest.fixture
def vendor(shared_vendor):
    shared_vendor.take()
    with dspy.context(lm=shapes.model()), asyncio.Runner():  # LiteLLM would create a loop, and never close it
        yield shared_vendor


@pytest.fixture(scope="package")
def cluster(shared_vendor, tmp_path_factory):
    with contextlib.closing(Cluster(tmp_path_factory.mktemp("shapes"))) as cluster:
        token_file = cluster.folder / "token"
        token_file.write_text(TOKEN)
        cluster.environment["MESHNODE_TOKEN_FILE"] = str(token_file)
        cluster.start("node-1", app=f"{shapes.__name__}:app", arguments=("--workers", "1"))
        yield cluster


@pytest.fixture(scope="package")
def mesh(cluster):
    """A client without the app."""
    with meshnode.connect(cluster.nodes[0].seed) as mesh:
        wait_until(lambda: any(one.slots for one in mesh.members()), "a worker")
        yield mesh
