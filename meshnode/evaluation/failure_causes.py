"""Groups failed rows by cause, in bounded memory."""

from __future__ import annotations

import re
from collections import Counter

MAX_TYPES = 16
MAX_MESSAGES = 4  # for each type; further messages share one group
MAX_CHARACTERS = 200

# The parts of a message that differ between rows with one cause. HTTP statuses are kept.
_VARIABLE = re.compile(
    r"(?P<status>(?:status|code|http)\W{1,3}[45]\d\d\b)|(?<!\w)'[^']*'?|\"[^\"]*\"?|[\w.-]*\d[\w.-]*", re.IGNORECASE
)


class FailureCauses:
    """Counts errors by type and by message, ignoring numbers, ids and quoted values."""

    def __init__(self) -> None:
        self._labels: dict[str, dict[str, str]] = {}  # by type and pattern: the first error of the group
        self._counts: Counter[str] = Counter()

    def add(self, error: str, rows: int = 1) -> None:
        """Count rows that failed with this error, given as "Type: message"."""
        label = " ".join(error[: 4 * MAX_CHARACTERS].split())
        label = label if len(label) <= MAX_CHARACTERS else f"{label[: MAX_CHARACTERS - 1]}…"
        kind, _, message = label.partition(": ")
        if kind not in self._labels and len(self._labels) >= MAX_TYPES:
            self._counts["other errors"] += rows
            return
        labels = self._labels.setdefault(kind, {})
        pattern = _VARIABLE.sub(lambda found: found["status"] or "*", message)[: MAX_CHARACTERS // 2]
        if len(labels) < MAX_MESSAGES:
            labels.setdefault(pattern, label)
        self._counts[labels.get(pattern, f"{kind}: other messages")] += rows

    def counts(self) -> dict[str, int]:
        """Return the number of rows by cause, largest first. A cause is named by its first error."""
        return dict(self._counts.most_common())
