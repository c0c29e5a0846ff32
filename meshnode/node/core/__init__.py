"""The core node: the channels, gossip and Raft, without any feature.

Start with `node` (`CoreNode` and its lifecycle). `assembly` creates and connects its components. `components` joins,
reports health and leaves, with hooks for each `Feature`.
"""
