"""Other homes for shared variables: the machine that a mesh replicates, over a log that somebody else keeps.

A mesh agrees on the order of writes through Raft. Anything that keeps entries in one order can do that as well, and
then nothing else changes: each process applies the same entries to the same `consensus.machines` and has the same
values, rules, versions, histories and sessions as a node of the mesh.

    log       the seam: what a home must do. Five methods
    memory    in this process, for tests and for scripts without a node
    state     `meshnode.mesh.State` over any such log: what `Variables` and `Sessions` stand on
    url       what a home's URL says

Redis is in `meshnode.integrations.redis_log`; `meshnode.node.standalone_variables` opens a home by its URL.
"""
