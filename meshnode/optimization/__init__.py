"""Improves a program's state (instructions, demos, variables) by evaluating candidates on the mesh.

    pipeline                 the steps of every search: read, split, fit to the budget, choose, test, report
    options, declaration     each option, declared once; what is derived from that
    request                  validates an optimization, and builds its search space
    search_space, mutation   the states that may be tried; sampling, mutation and crossover
    strategies, registry     random, bootstrap, beam, genetic, and plugins of the group "meshnode.strategies"
    reflective               the strategy gepa, which writes instructions
    demo_fields, demo_labels the columns that a demo shows; the classes of the labels, and their weights
    label_coverage           warns of labels that get no demo
    demo_groups              diverse sets of demos, from which every search starts
    demo_list                orders examples into the list whose prefixes are scored
    ladder, demo_sizes       choose the number of demos
    format_race              chooses the format of the prompt; `format_trials` has its stage of an optimization
    demos                    demo selection, in which the nodes vote on the result
    typed_demos              has a worker write examples as DSPy saves them
    teacher                  collects demos for the predictors that the examples have no labels for
    teaching, teacher_check  a teacher that the user has chosen: how often it runs; whether it works, and its price
    teacher_demos            keeps a partly right run from replacing a label
    verdict                  chooses a search's result from its trials and tests
    cost_rules, tradeoff     races that weigh cost; the table of score against cost
    state_precheck, estimate checks that candidates can be applied; the calls and dollars of a dry run
    score_scale              the score of a failure and of a good demo, for a metric of any scale
    no_signal, signal_check  stop a search in which every score is 0
    finite                   tries the states of a finite space without repeats
    trial_runner             evaluates candidates in batches, which `evaluation.race_runner` schedules
    search_versions          the rules that a stored run resumes with; `run_version` chooses those of a new one
    reserve                  the part of a dollar budget that is kept for the test
    history                  persists every trial and finished example
    in_process               a search without a node, for `meshnode.dspy`
    search                   the parts of a running search: its budget, races, test and reports
    optimizer                runs a strategy on a `Mesh`; `optimize` is the public API

Strategies are deterministic given the seed, data and scores. A run is resumed by replaying its strategy with the stored
scores, so no finished work is repeated.
"""
