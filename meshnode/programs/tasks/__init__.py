"""A task: one run of a program for somebody, wherever in the mesh.

asking       on whose behalf it runs
result       what came of it
time_limits  how long it may take
tool_calls   tools it calls, answered by the node that asked for it
blame        whose fault an exception is
"""
