"""Measures the cost of demo selection, and the quality of the demos that it and `optimize` find.

figures          messages, bytes, virtual time and CPU of a round: `python -m benchmarks.demos [--quick]`
real_model       test scores on a real model: `python -m benchmarks.demos.real_model DATA`
dspy_peers       the same for a DSPy module, beside DSPy's optimizers
auto_size        `k="auto"` beside DSPy's default search: `python -m benchmarks.demos.auto_size DATA`
default_adapter  the same in DSPy's own prompt format: `python -m benchmarks.demos.default_adapter DATA`
list_order       the list that `k="auto"` starts from: `python -m benchmarks.demos.list_order DATA`
timing           time and calls beside DSPy's default search: `python -m benchmarks.demos.timing`
first_call       the time to the first call, by the size of the file: `python -m benchmarks.demos.first_call`
fleets           runs and time by the size and shape of the mesh: `python -m benchmarks.demos.fleets`
public_tasks     their tasks
small_model      their model
plain_prompt     their DSPy adapter
baselines        a random set, and random search
"""
