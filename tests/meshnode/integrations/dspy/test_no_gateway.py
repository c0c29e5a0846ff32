"""A program asks for a model of the mesh where no mesh can be asked."""

from __future__ import annotations

import subprocess
import sys

import dspy
import pytest

from meshnode.integrations.dspy_provider import offer_here
from meshnode.models.gateway_address import BASE_VARIABLE


def test_who_has_no_door_to_the_models_is_told_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(BASE_VARIABLE, raising=False)
    offer_here()
    with pytest.raises(Exception, match="leave out --app, so that a running node evaluates the program"):
        dspy.LM("mesh/small", cache=False, num_retries=0)("hi")


#: A model that is made before there is a mesh, and asked before, in and between two.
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
def test_a_model_asks_the_mesh_that_is_open_and_says_so_if_none_is(order: tuple[str, str]) -> None:
    done = subprocess.run([sys.executable, "-c", OUTLIVES.format(*order)], capture_output=True, text=True, check=True)
    before, first, between, second = done.stdout.splitlines()
    assert "connect to a mesh first: meshnode.connect(" in before
    assert between == before
    assert "no node offers a model 'small'" in first
    assert second == first
