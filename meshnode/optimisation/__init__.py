"""Improves a program's state (instructions, demos, variables) by evaluating candidates on the mesh.

    search_space, mutation   the states that may be tried; sampling, mutation and crossover
    strategies, registry     random, bootstrap, beam, genetic, and plugins of the group "meshnode.strategies"
    reflective               the strategy gepa, which writes instructions
    state_precheck           checks whether a program accepts demos and instructions
    finite                   tries the states of a finite space without repeats
    trial_runner             evaluates candidates in batches, which `evaluation.race_runner` schedules
    held_out, reserve        the test split and its score; the part of a dollar budget that is kept for them
    rate_limiter             limits program runs per second across all candidates
    history, autosave        persist every trial and finished example
    optimizer                runs a strategy on a `Mesh`; `optimize` is the public API

Strategies are deterministic given the seed, data and scores. A run is resumed by replaying its strategy with the stored
scores, so no finished work is repeated.
"""
