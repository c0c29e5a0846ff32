"""The steps that `demos select`, `optimize` and `Optimize` share, in their order.

    request   the values of their common options, which `optimization.options` declares
    read      reads the examples, and checks them against the program; `read_sample` samples a large file
    split     divides them into a scoring set, a source of demos and a test: `split_by_inputs` keeps copies together,
              `split_near_copies` finds those, and `split_earlier` divides as a stored run of an earlier version does
    fit       prices a run, and stores how many the budget covers; `format_check` finds a prompt format without effect
    choose    has two forms: `search.choose` races on one coordinator, and `demos.choose` has validators vote
    test      measures the result against the base
    report    words the held-out score and the gain

The two forms make different runs. So each has a `fit`, which counts its runs, and a `test`, which settles a doubtful
result with the evidence that it has. `optimizer` takes a race through the steps, and `demos.selection_run` a vote.
"""
