"""Roles that work together on one call, each supervised by itself."""
