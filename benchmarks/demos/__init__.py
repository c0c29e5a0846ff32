"""Measures the quality and cost of consensus demo selection.

python -m benchmarks.demos [--quick] [--seeds N] [--k K] [--only study|tuning|halving|figures|sockets]

task      the docstring task: splits, a program with the embedded model behind it, the score on the dev part
drive     a round in one process: production validators, log and vote, without sockets and Raft
liars     Byzantine nodes that propose bad demos and report false scores
study     consensus against one node and against random selection, over seeds
halving   program runs and score with successive halving and with uniform scoring
plot      its figure, as SVG
figures   messages, bytes, virtual time and CPU of a round with 4, 7, 31 and 100 validators
sockets   one round of four real nodes, checked against the same round in one process
"""
