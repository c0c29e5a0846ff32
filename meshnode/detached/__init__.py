"""Detached runs: evaluations and optimizations that belong to the mesh rather than to a client or a node.

    api           submission and handles          submission    validation and upload
    ownership     claims and failover             copy_writer   fenced writes to both copies
    execution     runs the ordinary engine        placement     chooses the nodes that hold copies
    local_store   this node's run store           inputs        the stored form of options and examples
    redundancy    repair, deletion and leaving    transfer      sends only missing chunks
    run_kind      describes a kind of run         program_kinds evaluation, optimization, selection
    run_traits    a kind's effect on ownership    budget        spending from before an account
    attached_runs hands over the runs without a record when their host leaves
    lost_records  rebuilds a record from a run's copy
    repointed_models whether a job's stored results are those of today's models

The replicated record and its safety rules are in `consensus.machines.runs`.
"""
