"""Measures the quality and cost of consensus demo selection.

python -m benchmarks.demos [--quick] [--seeds N] [--k K] [--data DIRECTORY] [--only search|study|figures|sockets]

task      the docstring task: splits, a program with the embedded model behind it, the score on the dev part
drive     a round in one process: production validators, log and vote, without sockets and Raft
liars     Byzantine nodes that propose bad demos and report false scores
study     consensus against one node and against random selection, over seeds
plot      its figure, as SVG
random_search  consensus against random search at equal program runs
figures   messages, bytes, virtual time and CPU of a round with 4, 7, 31 and 100 validators
sockets   one round of four real nodes, checked against the same round in one process

The search was tuned on seeds from 1000 of the docstring, Banking77 and hidden tasks; results use seeds from 0.
"""
