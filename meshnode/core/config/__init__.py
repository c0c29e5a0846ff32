"""Typed configuration: its sections, sources and validation."""
