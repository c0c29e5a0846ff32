"""Tasks: single runs of a program, on any node.

abandoned   cancels the model requests of abandoned runs
observation an evaluation's options for a task, and what the task used
result      task results and errors
timeouts    build and run timeouts
tool_calls  routes tool calls to the requesting node
value_views inputs that are both a typed object and its JSON; `expected_forms` finds the exceptions
"""
