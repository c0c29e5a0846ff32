"""Records the conditions that produced a run's rows: app version, pushed files, variables, models and settings.

Workers report them with every row, each as a `Fact`. A stored row holds only the facts that no earlier row has, so
reading the rows rebuilds the whole record, also after a crash.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any

from meshnode.core.run_warnings import WARNINGS, sanitized
from meshnode.core.text.counts import counted
from meshnode.core.text.json_text import from_json, to_json
from meshnode.programs.tasks.observation import fact
from meshnode.programs.tasks.result import Fact, TaskReply

MAX_NAMES = 2000
MAX_VALUES = 20  # per name
SHOWN_CHARS = 60
RETRY_HINT = "run them again with --resume RUN --retry-failed"

#: The placeholder app version of rows that an earlier release stored.
UNRECORDED = fact("app", "", "not recorded")
_LABELS = {
    "app": "app version",
    "files": "pushed files",
    "data": "data",
    "lm": "default model",
    "variables": "variable",
    "models": "model",
    "served_by": "upstream of",
}


class Conditions:
    """The distinct values of each condition in a run, in order of first use."""

    def __init__(self) -> None:
        self._values: dict[tuple[str, str], list[str]] = {}
        self._stored: set[Fact] = set()

    def add(self, facts: Iterable[Fact]) -> None:
        """Record conditions, up to the size limits."""
        for kind, name, value in facts:
            if (kind, name) in self._values or len(self._values) < MAX_NAMES:
                values = self._values.setdefault((kind, name), [])
                if value not in values and len(values) < MAX_VALUES:
                    values.append(value)

    def to_store(self, facts: Sequence[Fact], *, has_failed: bool) -> tuple[Fact, ...]:
        """Record a row's conditions, and return the new ones, which must be stored with it.

        A failed row may be replaced later, so other rows never rely on the conditions that it stores.
        """
        if self._stored.issuperset(facts):
            return ()
        new = [one for one in facts if one not in self._stored]
        self.add(new)
        kept = tuple(one for one in new if one[2] in self._values.get(one[:2], ()))
        if not has_failed:
            self._stored.update(kept)
        return kept

    def describe(self) -> dict[str, Any]:
        """Return the recorded values grouped by kind, and then by name for variables and models."""
        found: dict[str, Any] = {}
        files: dict[str, None] = {}
        for (kind, name), texts in sorted(self._values.items()):
            ordered = sorted(texts) if kind == "models" else texts
            values: list[Any] = [from_json(text.encode()) for text in ordered]
            # File digests are recorded per node, and are empty until a push replaces the node's own files.
            if kind == "files":
                files |= dict.fromkeys(one or "none" for one in values if any(values))
            elif name:
                found.setdefault(kind, {})[name] = values
            else:
                found[kind] = values
        return found | ({"files": list(files)} if files else {})


def facts_of(reply: TaskReply, node: str) -> list[Fact]:
    """Return the conditions of one task."""
    version = [("app", "", f'"{reply.version}"')] if reply.version.isalnum() else []
    if reply.observed is None:
        return version
    return [*version, *reply.observed.facts, ("files", node, _as_json(reply.observed.files))]


@lru_cache(maxsize=64)
def _as_json(digest: str) -> str:
    return fact("", "", digest)[2]


def warnings_of(report: Mapping[str, Any]) -> list[str]:
    """Return the warnings of a run's summary, result or status, also if an earlier release has made it."""
    listed = report.get(WARNINGS) or [report.get("warning")]
    derived = [*measurement_warnings(report), report.get("save_error")]
    return list(dict.fromkeys(sanitized(text) for text in (*listed, *derived) if text))


def measurement_warnings(summary: Mapping[str, Any]) -> list[str]:
    """Return the reasons to distrust a result, given its summary."""
    found = []
    if changes := summary.get("mixed"):
        found.append(f"the result is mixed, because this changed during the run: {'; '.join(changes)}")
    if count := summary.get("truncated"):
        found.append(
            f"{count} of {counted(summary['examples'], 'row')} had a response truncated by max_tokens; raise that limit"
        )
    model = summary.get("model")
    if (
        model
        and summary["examples"] > summary.get("failed", 0)
        and model not in summary.get("conditions", {}).get("models", ())
    ):
        found.append(f"choosing {model} had no effect: the program sent no request through DSPy or session.models")
    for name, count in summary.get("metric_errors", {}).items():
        rows = counted(count, "row")
        found.append(f"the metric {name} raised on {rows} and scored 0 there; their feedback has the error")
    if count := summary.get("infrastructure_failed"):
        hint = f"; {RETRY_HINT.replace('RUN', summary['run'])}" if "run" in summary else ""
        found.append(f"{counted(count, 'row')} failed because of a server or the network, not the program{hint}")
    return found


def labeled(conditions: Mapping[str, Any]) -> dict[str, str]:
    """Format a run's conditions for display, one entry per condition."""
    return {label: ", ".join(map(_text, values)) for label, values in _by_label(conditions).items()}


def mixed(conditions: Mapping[str, Any]) -> list[str]:
    """Describe what changed during a run. A program may call several models, with any settings."""
    fixed = {kind: values for kind, values in conditions.items() if kind != "models"}
    return [f"{label}: {_in_sequence(values)}" for label, values in _by_label(fixed).items() if len(values) > 1]


def _in_sequence(values: list[Any]) -> str:
    text = ", then ".join(_shortened(_text(value)) for value in values[:3])
    return f"{text}, …" if len(values) > 3 else text


def differences(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, tuple[str, str]]:
    """Return both values of each condition in which two runs differ; empty if either recorded none."""
    if not (before and after):
        return {}
    first, second = labeled(before), labeled(after)
    return {
        label: (first.get(label, "(none)"), second.get(label, "(none)"))
        for label in first | second
        if first.get(label) != second.get(label)
    }


def _by_label(conditions: Mapping[str, Any]) -> dict[str, list[Any]]:
    found: dict[str, list[Any]] = {}
    for kind, label in _LABELS.items():
        if isinstance(values := conditions.get(kind), Mapping):
            found |= {f"{label} {name}": one for name, one in values.items()}
        elif values:
            found[label] = values
    return found


def _text(value: Any) -> str:
    if isinstance(value, Mapping):
        return " ".join(f"{name}={_text(one)}" for name, one in value.items()) or "default settings"
    return value if value and isinstance(value, str) else to_json(value).decode()


def _shortened(text: str) -> str:
    return text if len(text) <= SHOWN_CHARS else f"{text[: SHOWN_CHARS - 1]}…"
