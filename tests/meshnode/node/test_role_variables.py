"""Ecosystem roles follow shared variables in every state backend."""

import secrets

import meshnode


async def test_a_role_sees_changes_in_redis(redis_server, nodes):
    app = meshnode.App()
    number = app.variable("n", int, 0)
    app.add(meshnode.ecosystem("roles", coordinator=lambda inputs, session=None: {"answer": number.get()}))
    node = await nodes.start(
        "one", app=app, variables_url=f"{redis_server.url}?prefix={secrets.token_hex(4)}", workers=1
    )
    await node.variables.register_declared()
    for value in (7, 8):
        await node.variables.set("n", value)
        assert await node.ecosystems.call("roles", {"question": "x"}) == {"answer": value}
