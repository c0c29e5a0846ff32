"""Ecosystems: separately supervised roles that cooperate on one call."""
