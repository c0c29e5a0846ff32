"""Commands that start and configure a node."""
