"""Cluster formation: gossip membership, and authentication and encryption between nodes."""
