"""The patches of DSPy. Separate from `integrations.dspy`, which is slow to import.

table        every name that meshnode replaces or depends on, by feature
hooks        installs a feature's patches, and checks that this DSPy has its names
requests     checks each model call, and applies an evaluation's options to it
metering     charges an ordinary model's requests to their budgets; wire recovers their bodies
upstream     makes DSPy treat `mesh/NAME` as the model behind it
media_guard  keeps a caller's text from making a node read a file or fetch a URL
"""
