"""Assigns examples to nodes: a pure plan, and the executor that performs its effects."""
