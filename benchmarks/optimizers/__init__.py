"""Benchmarks of optimization: scores, calls and dollars beside other optimizers."""
