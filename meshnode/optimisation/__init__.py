"""Improves a program's state (instructions, demos, variables) by evaluating candidates on the mesh.

    search_space, mutation   the states that may be tried; sampling, mutation and crossover
    strategies, registry     random, bootstrap, beam, genetic, and plugins of the group "meshnode.strategies"
    state_precheck           checks whether a program accepts demos and instructions
    lanes                    orders candidates so that model servers can reuse their prompts
    rate_limiter             limits program runs per second across all candidates
    history, autosave        persist every trial and finished example
    optimizer                runs a strategy on a `Mesh`; `optimize` is the public API

Strategies are deterministic given the seed, data and scores. A run is resumed by replaying its strategy with the stored
scores, so no finished work is repeated.
"""
