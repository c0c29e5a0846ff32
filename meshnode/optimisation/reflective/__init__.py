"""The `gepa` strategy, which runs the `gepa` library (Agrawal et al. 2025) to write instructions from feedback.

    strategy      presents GEPA's loop, which runs in a thread, as a strategy that proposes and learns
    adapter       GEPA's view of a program: evaluations, and the records that it reflects on
    side_runs     the minibatches and reflections between trials, stored as rows of the run
    wide_steps    several proposals in each step, of which one is validated; `mesh.GEPA` uses it too

GEPA's own checkpoint is a pickle, and is not used. As in a job, a resumed run starts GEPA again with the same seed, and
stored rows answer its requests.
"""
