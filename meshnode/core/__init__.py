"""Foundations shared by every other package: configuration, serialization, logging, tracing and host facilities."""
