"""Demo selection, as a pure function of the validators' signed inputs.

    candidates.py   proposed demos, deduplicated by content
    scores.py       commit-reveal of signed fixed-point score vectors, and their aggregation
    similarity.py   fixed-point similarity of two demos, for proofs of format 2
    choice.py       selects k candidates by quality, diversity and cost, and hashes the result
    ranking.py      selects the sequence that the validators have scored best
    agreement.py    the value that they vote on, and its proof

The same inputs in any order give the same demos on every machine. Up to f of n >= 3f + 1 validators may lie, but their
candidates are selected only if honest validators score them well.

Proofs of format 3 hold rankings of sequences. Format 2, which is only verified, holds a score
for each candidate, from which `choice.select` assembles a set. Format 4 is format 3 with a signed bound, below f, on
the liars that the scores were checked against.
"""
