"""Recorded responses that DSPy serves from its disk cache are no sign of divergence."""

import pytest

SCRIPT = """
import os, sys
os.environ["DSPY_CACHEDIR"] = sys.argv[1]
import openai  # DSPy 3.4 imports it lazily, which breaks LiteLLM's own import of it
import dspy
lm = dspy.LM("openai/small")
for question in sys.argv[2]:
    lm(question)
"""


@pytest.mark.parametrize(
    ("questions", "has_diverged"),
    [("abacc", False), pytest.param("aacc", True, marks=pytest.mark.slow)],
    ids=["continued", "changed"],
)
async def test_only_responses_that_the_cache_did_not_serve_count_as_unused(job, tmp_path, questions, has_diverged):
    cache = str(tmp_path / "cache")
    job.options = {"notes": tmp_path / "first"}
    await job.output(SCRIPT, cache, "ab")
    job.options = {"notes": tmp_path / "second"}
    _, gateway = await job.output(SCRIPT, cache, questions)
    report = gateway.report
    assert (report.recorded, report.replayed, report.requested) == (2, 0, 1)
    assert report.has_diverged == has_diverged
