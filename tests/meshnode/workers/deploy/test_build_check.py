"""Building a pushed app in a real temporary worker."""

from types import SimpleNamespace
from zlib import compress

import pytest

import meshnode
from consensus.machines import formats
from consensus.machines.promotions import Promote
from meshnode.errors import AppError
from meshnode.mesh import Member
from meshnode.workers.deploy.build_check import check_builds
from meshnode.workers.process_host import ProcessHost
from tests.meshnode.instant_state import InstantState

APP = """
import os, meshnode
app = meshnode.App()
app.program("qa")(lambda: lambda inputs: os._exit(1))
app.program("large")(lambda: open("weights"))
app.add(meshnode.ecosystem("team", coordinator=lambda inputs: {}, gpu=meshnode.role("large", tags={"gpu": "yes"})))
"""


@pytest.mark.parametrize(
    ("tags", "promoted", "reason"),
    [({}, None, None), ({"gpu": "yes"}, None, "large.*weights"), ({}, b'{"demos": []}', "promoted version 1")],
)
async def test_programs_local_roles_and_promoted_states_are_built_but_not_run(tmp_path, tags, promoted, reason):
    (tmp_path / "pushed.py").write_text(APP)
    me = Member(name="a", node_id="a", state="alive", address="", tags=tags, format=formats.NEWEST)
    mesh = SimpleNamespace(me=me, state=InstantState(), members=lambda: [me])
    if promoted is not None:
        mesh.state.machine.promotions.apply(Promote("qa", compress(promoted), "digest"))
    checking = check_builds(mesh, meshnode.App(), ProcessHost("pushed:app", folder=tmp_path))
    if reason is None:
        await checking
    else:
        with pytest.raises(AppError, match=reason):
            await checking
