"""The dashboard in a real browser, on the fixtures of `tests.e2e`."""

from tests.e2e.conftest import cluster, pair, trio

__all__ = ["cluster", "pair", "trio"]
