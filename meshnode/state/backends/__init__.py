"""State backends that run the shared state machine over a log other than Raft's.

Any totally ordered log will do. Each process applies the same entries to the same `consensus.machines`, and so has the
same values, rules, versions, histories and sessions as a mesh node.

    log_protocol       the five methods that a backend implements
    memory             an in-process log, for tests and scripts without a node
    log_backed_state   `meshnode.mesh.State` over such a log, used by `Variables` and `Sessions`

Redis is in `meshnode.integrations.redis_log`. `meshnode.node.core.standalone_variables` opens a backend by URL.
"""
