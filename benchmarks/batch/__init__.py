"""Benchmarks of detached runs; see `__main__`."""
