"""Measures the cost of demo selection, and the quality of the prompts that it finds.

figures        messages, bytes, virtual time and CPU of a round: `python -m benchmarks.demos [--quick]`
real_model     test scores on a real model, beside DSPy's optimizers: `python -m benchmarks.demos.real_model DATA`
timing         time and calls beside DSPy's default search: `python -m benchmarks.demos.timing`
first_call     the time to the first call, by the size of the file: `python -m benchmarks.demos.first_call`
fleets         runs and time by the size and shape of the mesh: `python -m benchmarks.demos.fleets`
public_tasks   the tasks of `real_model`; task_app: its program; small_model: its model
"""
