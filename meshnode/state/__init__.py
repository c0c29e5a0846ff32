"""Shared state: variables and sessions, replicated by Raft or stored in an external backend."""
