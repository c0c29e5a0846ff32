"""Detection of programs that accept no state, on a real node."""

import os

import pytest

import meshnode
from meshnode.optimization.state_precheck import takes_state

DATA = [{"question": f"{number}", "answer": "rich"} for number in range(8)]

app = meshnode.App()
style = app.variable("style", "choice", "plain", choices=["plain", "rich"])


def note(inputs):
    """Runs are in other processes: each leaves a line in a file."""
    with open(os.environ["STATELESS_RAN"], "a") as file:
        file.write(f"{inputs}\n")


@app.program("styled")
def styled():
    return lambda inputs: {"answer": style.get()}


@app.program("shown")
def shown():
    def run(inputs, state=None):
        note(inputs)
        return {"answer": style.get()}

    return run


@app.program("loaded")
class Loaded:
    def load_state(self, state):
        self.demos = state["demos"]

    async def __call__(self, inputs):
        note(inputs)
        return {"answer": style.get()}


@pytest.fixture
def ran(tmp_path, monkeypatch):
    monkeypatch.setenv("STATELESS_RAN", str(tmp_path / "ran"))
    (tmp_path / "ran").touch()
    return tmp_path / "ran"


@pytest.fixture
async def node(ran):
    async with meshnode.Node(meshnode.Config(port=0, http=False), app=app) as started:
        yield started


@pytest.mark.parametrize("more", [{}, {"instructions": ["Be rich."]}, {"train": DATA}])
@pytest.mark.sweep
async def test_a_program_that_only_reads_variables_is_given_nothing_else(node, more):
    result = await node.optimize("styled", DATA, variables=["style"], strategy="beam", max_trials=8, **more)
    assert (result.state, result.score) == ({"variables": {"style": "rich"}}, 100.0)
    assert (result.examples, result.train) == (8, 0), "nothing is held back for demos"
    assert {trial.error for trial in result.trials} == {""}


async def test_precheck_does_not_run_the_program(node, ran):
    options = {"distributed": "auto", "tags": {}, "timeout_s": 10.0}
    assert [await takes_state(node.mesh, name, **options) for name in ("styled", "shown", "loaded")] == [
        False,
        True,
        True,
    ]
    assert ran.read_text() == ""
    await node.evaluate("shown", DATA)
    assert len(ran.read_text().splitlines()) == len(DATA), "a run would have been seen"


async def test_stateful_program_still_gets_demos(node):
    result = await node.optimize("shown", DATA, variables=["style"], max_trials=8)
    assert result.score == 100.0
    assert result.state["demos"]
    assert (result.examples, result.train) == (4, 4)
