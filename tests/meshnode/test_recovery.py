"""The error table is complete, matches docs/errors.md, and drives retries."""

from __future__ import annotations

import re
from pathlib import Path

import httpx
import pytest
import structlog

from meshnode.core.logs import add_log_context
from meshnode.errors import InvalidInput, MeshError, Overloaded, RemoteError, Unreachable
from meshnode.recovery import OURS, Category, RetryCondition, Severity, category_of, category_of_status

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "errors.md"


def families():
    """Return every public error class with its codes, parsed from source because importing takes seconds."""
    bases, codes = {}, {}
    for package in ("channels", "consensus", "meshnode"):
        for path in (ROOT / package).rglob("*.py"):
            for block in re.split(r"^class ", path.read_text(), flags=re.MULTILINE)[1:]:
                name, *derived = re.findall(r"\w+", block.partition(":")[0])
                bases.setdefault(name, set()).update(derived)
                codes.setdefault(name, set()).update(re.findall(r'^    code = "(\w+)"', block, re.MULTILINE))
    found = {"MeshError", "ChannelError", "ConsensusError"}
    while more := {name for name, derived in bases.items() if derived & found} - found:
        found |= more
    return {name: codes[name] for name in found if not name.startswith("_")}


def test_error_classes_and_table_rows_match():
    found = families()
    assert found.keys() - OURS.keys() == set()
    assert OURS.keys() - found.keys() == set()
    assert {name: known.code for name, known in OURS.items() if known.code and known.code not in found[name]} == {}


def test_the_docs_match_the_table():
    rows = [line for line in PAGE.read_text().splitlines() if re.match(r"\| `[A-Z]", line)]
    assert rows == [
        f"| `{name}` | {known.happened} | {known.category}, {known.category.severity} | {known.category.helps} "
        f"| {known.what_to_do} |"
        for name, known in OURS.items()
    ]
    text = PAGE.read_text()
    for names in (Category, Severity, RetryCondition):
        assert [one for one in names if f"`{one}`" not in text] == []


def test_errors_have_category_severity_and_retry_advice():
    error = Overloaded("full")
    assert (error.category, error.severity, error.helps) == ("busy", "info", "later")
    assert InvalidInput("no").helps is RetryCondition.NEVER

    class OfAUser(Unreachable):
        code = "of_a_user"

    assert OfAUser("gone").helps is RetryCondition.ELSEWHERE  # inherited from its base class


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
    assert category_of(httpx.ConnectTimeout("…")).helps is RetryCondition.ELSEWHERE
    assert category_of(ModuleNotFoundError("…")) is Category.ABSENT
    assert category_of(ValueError("…")) is Category.PROGRAM
    helped = {status for status in range(400, 600) if category_of_status(status).helps is RetryCondition.LATER}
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
