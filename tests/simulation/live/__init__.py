"""Simulations of live values."""
