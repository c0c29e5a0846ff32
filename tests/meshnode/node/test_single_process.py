"""`meshnode.connect(app=app)` without other nodes runs everything locally."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import dspy
import pytest

import meshnode

app = meshnode.App()


class Waits(dspy.Module):
    """Wait for a signal that never comes."""

    def forward(self) -> Any:
        threading.Event().wait(60)

    async def aforward(self) -> Any:
        await asyncio.sleep(60)


app.program("waits", timeout_s=0.2)(Waits)


class Meets(dspy.Module):
    """Finish once eight calls run concurrently."""

    def forward(self) -> Any:
        _together.wait(30)
        return dspy.Prediction(answer="a")


_together = threading.Barrier(8)
app.program("meets", timeout_s=60)(Meets)


@pytest.fixture
def mesh() -> Iterator[meshnode.BlockingMesh]:
    with meshnode.connect(app=app) as alone:
        yield alone


def test_declared_timeout_applies(mesh: meshnode.BlockingMesh) -> None:
    program = mesh.remote("waits")
    for run in (program, lambda: asyncio.run(program.acall())):
        with pytest.raises(meshnode.MeshTimeout, match=r"longer than 0.2 s, its timeout_s in @app.program\('waits'\)"):
            run()


def test_it_evaluates_with_as_many_threads_as_dspy(
    mesh: meshnode.BlockingMesh, caplog: pytest.LogCaptureFixture
) -> None:
    assert mesh.slots() == 8
    rows = [dspy.Example(answer="a").with_inputs() for _ in range(8)]
    evaluate = mesh.Evaluate(devset=rows, metric=lambda example, found, _=None: found.answer == example.answer)
    assert evaluate(mesh.remote("meets")).score == 100.0
    assert "runs locally" not in caplog.text
    with meshnode.connect(app=app, worker_threads=3) as other:
        assert (other.slots(), other._threads()) == (3, 3)


def test_misspelled_name_gets_a_suggestion(mesh: meshnode.BlockingMesh) -> None:
    with pytest.raises(meshnode.UnknownMethod, match=r"^this app has no program 'meet'; did you mean 'meets'\?"):
        mesh.evaluate("meet", [{"answer": "a"}], keep=False)
    with pytest.raises(meshnode.AppError, match=r"^no program 'meet'; did you mean 'meets'\?"):
        mesh.remote("meet")
