"""Requests to a mesh model when no gateway is available."""

from __future__ import annotations

import subprocess
import sys

import dspy
import pytest

from meshnode.integrations.dspy_provider import register_in_worker
from meshnode.models.gateway_address import BASE_VARIABLE


def test_missing_gateway_error_says_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(BASE_VARIABLE, raising=False)
    register_in_worker()
    with pytest.raises(Exception, match="start it with HTTP"):
        dspy.LM("mesh/small", cache=False, num_retries=0)("hi")


#: Creates a model before connecting, then calls it before, during and between two connections.
OUTLIVES = """
import importlib.util
import {}
importlib.util.find_spec("dspy")  # as others do who want to know whether it is installed
import {}

def ask():
    try:
        lm("hi")
    except Exception as error:
        print(error)

if __name__ == "__main__":
    lm = dspy.LM("mesh/small", cache=False)
    for serves in (True, False):
        ask()
        with meshnode.connect(http=serves):
            ask()
"""


@pytest.mark.parametrize("order", [("dspy", "meshnode"), ("meshnode", "dspy")])
@pytest.mark.slow
def test_model_uses_the_open_mesh_or_reports_that_there_is_none(order: tuple[str, str]) -> None:
    done = subprocess.run([sys.executable, "-c", OUTLIVES.format(*order)], capture_output=True, text=True, check=True)
    before, first, between, second = done.stdout.splitlines()
    assert "connect to a mesh first: meshnode.connect(" in before
    assert between == before
    assert "no node offers a model 'small'" in first
    assert second == first
