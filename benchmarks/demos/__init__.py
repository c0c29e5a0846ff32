"""Measures the cost of demo selection, and the quality of the demos that it and `optimize` find.

figures        messages, bytes, virtual time and CPU of a round: `python -m benchmarks.demos [--quick]`
real_model     test scores on a real model: `python -m benchmarks.demos.real_model DATA`
dspy_peers     the same for a DSPy module, beside DSPy's optimizers
public_tasks   its six tasks
small_model    its model
baselines      a random set, and random search
"""
