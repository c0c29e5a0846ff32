"""Benchmarks of optimisation: scores, calls and dollars beside other optimisers."""
