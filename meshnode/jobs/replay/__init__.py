"""The private gateway of a job's attempt, which records model responses and replays them after a restart.

attempt_gateway   the listener, its key, and the choice between replaying and sending a request
flights           a request in flight, which outlives the clients that read it
journal           finds, claims and appends the run's recorded responses
rows              a request and its response as a row of the run
vendor_routes     the variables and URLs by which each vendor's clients arrive
"""
