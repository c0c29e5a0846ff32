"""Program exceptions keep their type and are classified by meaning."""

from __future__ import annotations

from typing import Any

import dspy
import pytest

import meshnode
from meshnode.core.serialization import pack, unpack
from meshnode.errors import RemoteError
from meshnode.integrations.dspy.failures import describe, endpoint_fingerprint, is_host_specific, rebuild
from tests.meshnode.integrations.dspy.conftest import a_model
from tests.meshnode.integrations.dspy.model import Model

pytestmark = [pytest.mark.xdist_group("dspy"), pytest.mark.filterwarnings("ignore::DeprecationWarning")]

PROGRAM = dspy.Predict("question -> answer")


def arrived(error: Exception) -> Exception:
    return rebuild(unpack(pack(describe(error, PROGRAM, {}))), PROGRAM, {})


@pytest.mark.parametrize(
    "error",
    [
        dspy.CodeExecutionError("it went wrong"),
        dspy.CodeInterpreterError("no deno"),
        dspy.ContextWindowExceededError(model="tiny", message="too long"),
        dspy.LMRateLimitError("slow down", model="tiny", status=429, retry_after=2.5),
        dspy.LMUnsupportedFeatureError("no tools", features=["tools"]),
        dspy.LMLockTimeoutError("locked", path="credentials"),
        dspy.AdapterParseError("ChatAdapter", PROGRAM.signature, "half", "odd", {"answer": "half"}),
        dspy.lm15.AuthError("no such key"),
        FileNotFoundError(2, "No such file or directory", "index.db"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid start byte"),
        KeyError("answer"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_dspy_and_builtin_exceptions_round_trip(error: Exception) -> None:
    got = arrived(error)
    assert type(got) is type(error)
    assert str(got) == str(error)
    assert vars(got) == vars(error)


def test_exception_that_cannot_be_rebuilt_is_reported_by_name() -> None:
    got = arrived(ExceptionGroup("two", [ValueError("one")]))
    assert type(got) is RemoteError
    assert got.code == "ExceptionGroup"


def test_exceptions_are_sorted_by_what_they_mean_and_not_by_their_base() -> None:
    host_specific = (dspy.LMUnsupportedModelError, dspy.LMAuthError, dspy.LMRateLimitError, dspy.LMTransportError)
    own = (dspy.LMInvalidRequestError, dspy.LMUnsupportedFeatureError, dspy.CodeExecutionError, ValueError)
    assert issubclass(dspy.LMUnsupportedModelError, dspy.LMInvalidRequestError), "the base class is misleading"
    assert all(is_host_specific(kind("x")) for kind in host_specific)
    assert not any(is_host_specific(kind("x")) for kind in own)
    assert not is_host_specific(dspy.ContextWindowExceededError(message="x"))


def test_fingerprint_depends_on_model_endpoint_and_key(monkeypatch: pytest.MonkeyPatch) -> None:
    def fingerprint(**options: Any) -> str:
        return endpoint_fingerprint(
            dspy.LM(**{"model": "openai/tiny", "api_base": "http://models:80/v1", "api_key": "a", **options})
        )

    assert fingerprint() == fingerprint(temperature=0.5)
    others = {
        fingerprint(),
        fingerprint(model="openai/small"),
        fingerprint(api_base="http://127.0.0.1/v1"),
        fingerprint(api_key="b"),
    }
    assert len(others) == 4
    monkeypatch.setenv("OPENAI_API_KEY", "c")
    assert endpoint_fingerprint(dspy.LM("openai/tiny")) not in others


def test_failure_shared_by_all_hosts_is_raised_after_one_request(
    mesh: meshnode.BlockingMesh, model: Model, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = mesh.remote("qa")
    with dspy.context(lm=a_model(model)):
        monkeypatch.setattr(model, "status", 401)
        for _ in range(2):  # both nodes have now reported the same endpoint
            with pytest.raises(dspy.LMAuthError):
                program(question="to learn it")
        before = model.total
        for number in range(5):
            with pytest.raises(dspy.LMAuthError):
                program(question=f"refused {number}")
        assert model.total - before == 5


def test_secrets_are_redacted_in_arguments_and_attributes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SEARCH_API_KEY", "madeUp0123456789")
    error = ValueError("rejected madeUp0123456789")
    error.request = {"sent": ("madeUp0123456789", b"madeUp0123456789")}
    assert b"madeUp" not in pack(describe(error, PROGRAM, {}))
    assert repr(arrived(error)) == "ValueError('rejected [hidden]')"
