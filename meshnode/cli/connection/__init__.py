"""Connects a command to a mesh."""
