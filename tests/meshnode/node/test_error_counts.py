"""The `errors` of a node's status count failures, and not the expected results of build checks."""

from __future__ import annotations

import pytest

import meshnode
from meshnode.core.serialization import pack
from meshnode.evaluation.scheduler.messages import RunTask
from meshnode.optimization.state_precheck import require_loadable, takes_state
from tests.meshnode.nodes import Nodes


async def test_a_build_check_is_no_error_but_bad_inputs_are(nodes: Nodes) -> None:
    app = meshnode.App()
    app.program("echo")(lambda: lambda inputs, session: inputs)
    node = await nodes.start("a", app=app)
    await require_loadable(node.mesh, "echo", None)
    assert not await takes_state(node.mesh, "echo", distributed="auto", tags={}, timeout_s=60)
    assert node.status()["errors"] == {}
    with pytest.raises(meshnode.InvalidInput):
        await node.mesh.request("a", RunTask("echo", pack([])))
    assert node.status()["errors"] == {"request": 1}
