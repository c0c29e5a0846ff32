"""The parts of one running search, which `optimization.optimizer` connects. Each imports only those below it.

choose            the main flow: the base, the demos, then the strategy's proposals
test              runs the held-out test, and races the best trials again if it leaves doubt
fit               limits the examples and the teacher's runs to the budget, before the first trial
races             turns one proposal into finished trials
race_rules        the rule that drops a race's entrants, and their order
recorder          opens, finishes and rescores trials, and stores them in the history
reports           the progress reports and the result
failure_checks    end a search whose failures no candidate can fix
budget            the examples that a search may use, and whether it can pay for further runs
trials            the finished and the running trials
context           the values that are fixed for a whole search
"""
