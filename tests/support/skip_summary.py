"""A pytest plugin for `make test`: the last line of output says which tests were skipped and how to run them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable

import pytest

#: A pattern in the skip reason, and its summary. Any other reason is printed unchanged.
REQUIREMENTS = {
    "no PostgreSQL": "PostgreSQL (sh .ci/postgres make test)",
    "no redis-server": "Redis (apt-get install redis-server)",
    "no chromium": "Chromium (apt-get install chromium-headless-shell)",
    "no promtool": "promtool (apt-get install prometheus)",
    r"llama\.cpp|Ollama|SmolLM2": "a real model (make llm)",
    "network namespaces|iptables": "network namespaces (as root, with iproute2 and iptables)",
    r"\bmount|run as root": "root privileges (run as root)",
}


def summarize(reasons: Iterable[str]) -> str:
    """Return one line for the given skip reasons, the most frequent first."""
    counts = Counter(map(_requirement, reasons))
    groups = ", ".join(f"{count} {requirement}" for requirement, count in counts.most_common())
    skipped = f"Skipped {counts.total()}: {groups}" if counts else "Nothing skipped"
    return f"{skipped}. Separate targets: make lint, make acceptance, make docker-test, make seeds, make soak."


def _requirement(reason: str) -> str:
    known = (f"for {summary}" for pattern, summary in REQUIREMENTS.items() if re.search(pattern, reason))
    return next(known, f"({' '.join(reason.removeprefix('Skipped: ').split())})")


def pytest_unconfigure(config: pytest.Config) -> None:
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if reporter is not None and not hasattr(config, "workerinput"):
        reporter.write_line(summarize(report.longrepr[2] for report in reporter.stats.get("skipped", [])))
