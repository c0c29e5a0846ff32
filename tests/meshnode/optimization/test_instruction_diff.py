"""Word diffs of instructions."""

from hypothesis import given
from hypothesis import strategies as st

from meshnode.optimization.instruction_diff import InstructionDiff, diff_instructions
from meshnode.optimization.search_space import Candidate


@given(st.text(), st.text())
def test_the_changes_hold_both_texts(before, after):
    diffs = diff_instructions({"instructions": before}, Candidate({"instructions": after}))
    assert len(diffs) == (before.strip() != after.strip())
    for diff in diffs:
        assert "".join(text for kind, text in diff.changes if kind != "added").strip() == before.strip()
        assert "".join(text for kind, text in diff.changes if kind != "removed").strip() == after.strip()


def test_changed_predictors_are_compared_with_the_programs_own_instructions():
    own = {"search": "Write a query.", "answer": "Answer briefly."}
    candidate = Candidate({"instructions": own | {"answer": "Answer in full."}}, original_instructions=own)
    changes = (("same", "Answer"), ("removed", " briefly"), ("added", " in full"), ("same", "."))
    assert diff_instructions({}, candidate) == [InstructionDiff("answer", changes)]
    assert diff_instructions({}, Candidate({"demos": []})) == []
