"""A pure Raft core. `node` describes the protocol; the exports here are all that a driver needs."""

from consensus.raft.configuration import Configuration
from consensus.raft.messages import HardState, Snapshot
from consensus.raft.node import Raft
from consensus.raft.settings import Settings
from consensus.raft.state import Stored, founding

__all__ = ["Configuration", "HardState", "Raft", "Settings", "Snapshot", "Stored", "founding"]
