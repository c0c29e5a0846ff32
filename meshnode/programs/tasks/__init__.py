"""Tasks: single runs of a program, on any node.

abandoned   cancels the model requests of abandoned runs
result      task results and errors
timeouts    build and run timeouts
tool_calls  routes tool calls to the requesting node
"""
