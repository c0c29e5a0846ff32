"""Long scenarios that kill processes and cut links, on the fixtures of `tests.e2e` and `tests.netns`."""

from tests.e2e.conftest import cluster
from tests.netns.conftest import lab, running

__all__ = ["cluster", "lab", "running"]
