"""Benchmarks that run meshnode and a baseline side by side and report the ratio of medians.

`make bench` runs all; `python -m benchmarks.rpc` runs one. All traffic is bounded and stays on loopback.
"""
