"""The error table is complete, matches docs/errors.md, and drives retries."""

from __future__ import annotations

import re
from pathlib import Path

import httpx
import pytest
import structlog

from meshnode import errors
from meshnode.core.logs import add_log_context
from meshnode.errors import InvalidInput, MeshError, Overloaded, RemoteError, Unreachable
from meshnode.recovery import (
    Category,
    Retry,
    Severity,
    category_of,
    category_of_name,
    category_of_status,
    status_of,
)

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "errors.md"


def class_names():
    """Return the name of every public error class, parsed from source because importing takes seconds."""
    bases = {}
    for package in ("channels", "consensus", "meshnode"):
        for path in (ROOT / package).rglob("*.py"):
            for header in re.findall(r"^class ([^:]+):", path.read_text(), flags=re.MULTILINE):
                name, *derived = re.findall(r"\w+", header)
                bases.setdefault(name, set()).update(derived)
    found = {"MeshError", "ChannelError", "ConsensusError"}
    while more := {name for name, derived in bases.items() if derived & found} - found:
        found |= more
    return {name for name in found if not name.startswith("_")}


def test_the_docs_list_every_error_with_its_classification():
    text = PAGE.read_text()
    rows = {
        name: cells.split(" | ")[1:] for name, cells in re.findall(r"^\| `([A-Z]\w+)` \| (.*) \|$", text, re.MULTILINE)
    }
    assert rows.keys() == class_names()
    for name, (classes, retry, advice) in rows.items():
        category = category_of_name(name)
        assert (name, classes, retry) == (name, f"{category}, {category.severity}", category.retry)
        if declared := getattr(errors, name, None):
            assert (declared.category, declared.advice) == (category, advice)
    for names in (Category, Severity, Retry):
        assert [one for one in names if f"`{one}`" not in text] == []


def test_a_code_gives_the_class_and_its_status():
    assert type(errors.error_of("no_leader", "wait")) is errors.NoLeader
    assert type(errors.error_of("worker_crashed", "died")) is errors.WorkerCrashed
    assert [status_of(code) for code in ("no_leader", "unreachable", "storage_full", "unknown")] == [503, 502, 502, 502]
    of_a_peer = errors.error_of("storage_full", "no space")
    assert (type(of_a_peer), of_a_peer.category) == (RemoteError, "disk")


def test_a_subclass_can_declare_its_category():
    class QuotaReached(MeshError):
        category = Category.BUSY

    assert (category_of(QuotaReached("wait")), QuotaReached("wait").retry) == ("busy", "later")


def test_helps_keeps_its_released_values():
    assert (errors.ConfigError("x").retry, errors.ConfigError("x").helps) == ("after_fix", "a person")
    assert (Category.LOCKED.retry, Category.LOCKED.helps) == ("immediately", "at once")


def test_errors_have_category_severity_and_retry_advice():
    error = Overloaded("full")
    assert (error.category, error.severity, error.retry) == ("busy", "info", "later")
    assert InvalidInput("no").retry is Retry.NEVER

    class OfAUser(Unreachable):
        code = "of_a_user"

    assert OfAUser("gone").retry is Retry.ELSEWHERE  # inherited from its base class


@pytest.mark.parametrize(
    ("code", "category"),
    [
        ("RateLimitError", "busy"),
        ("no_leader", "busy"),
        ("http_500", "failed"),
        ("http_401", "access"),
        ("X", "program"),
    ],
)
def test_a_remote_error_keeps_its_category(code, category):
    assert RemoteError("said", code=code).category == category


def test_third_party_errors_are_classified_by_name():
    assert category_of(httpx.ConnectTimeout("…")).retry is Retry.ELSEWHERE
    assert category_of(ModuleNotFoundError("…")) is Category.ABSENT
    assert category_of(ValueError("…")) is Category.PROGRAM
    helped = {status for status in range(400, 600) if category_of_status(status).retry is Retry.LATER}
    assert {408, 409, 429, 500, 502, 503, 504, 520, 529} <= helped
    assert not {400, 401, 403, 404, 413, 422, 501} & helped


def test_error_logs_include_retry_advice():
    with structlog.testing.capture_logs([add_log_context]) as records:
        log = structlog.get_logger()
        try:
            raise Overloaded("full")
        except MeshError as error:
            log.warning("refused", error=str(error))
            log.warning("about something else", error="disk")
        log.error("crashed", exc_info=Unreachable("gone"))
    assert [(one.get("category"), one.get("helps")) for one in records] == [
        ("busy", "later"),
        (None, None),
        ("unreached", "elsewhere"),
    ]
