"""Demo selection, as a pure function of the validators' signed inputs.

    candidates.py   proposed demos, deduplicated by content
    scores.py       commit-reveal of signed fixed-point score vectors, and their aggregation
    similarity.py   fixed-point similarity of two demos
    choice.py       selects k candidates by quality, diversity and cost, and hashes the result

Only integers and bytes are used, so the same inputs in any order give the same demos on every machine. Up to f of n >=
3f + 1 validators may lie, but cannot move a candidate's quality outside the range of honest scores. Their own
candidates are selected only if honest validators score them well.
"""
