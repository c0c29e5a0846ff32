"""Sweeps: groups of ordinary jobs, one for each combination of some values.

A sweep has no record of its own. Its members' ids start with its id, and its budget is an account in the ledger.
"""
