"""Adapts the scripts of jobs that are killed and resumed."""

from __future__ import annotations

KILL_AFTER = 100


def with_signal(script):
    """Reward a letter in the mock model's clue. It never gets a label right, which would stop the search."""
    return script.replace("dspy.evaluate.answer_exact_match", "lambda _, prediction: 'a' in prediction.answer[14:26]")
