"""Evaluates a program over a dataset, on local workers or across the mesh.

    options, request   declare and validate options, and prepare a run
    label_check        refuses labels with two forms before a run starts
    coordinator        runs an evaluation
    dataset, datasets  read examples lazily
    scheduler          assigns examples to nodes, with retries and hedging
    scoring, metrics   turn replies into scored rows: exact, contains, f1, semantic or a custom metric
    conditions         record what a run measured; `pinning` fixes it
    row_aggregator     orders rows and tracks progress
    results            the result types
    result_warnings    warns of the reasons to distrust a result
    run_writer         creates, resumes and ends a run in a run store; `journal` writes its rows

Guarantees: every example is counted exactly once. A program's exception is one failed row. Infrastructure failures are
retried elsewhere and never scored. Local and distributed runs give the same rows in the same order. However, an example
may run more than once, because lost or slow calls are repeated.

This package accesses the node only through `Mesh`.
"""
