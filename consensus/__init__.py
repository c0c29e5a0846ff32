"""Consensus as pure state machines that take messages and return effects, with no clock, I/O or event loop."""
