"""Utilities that tests in several folders share."""
