"""A mesh node: its components, their wiring, and its public API.

node             Node: lifecycle, status and operations
blocking_client  the blocking API behind `connect`
assembly         creates and connects the components
components       joining, health and leaving
admission        the requests accepted while starting and draining
drain            finishes the work in flight before leaving
listeners        binds sockets; `addresses` picks what to advertise
facade           the `Mesh` interface, over `member_directory` and `dispatch`
task_service     the local workers
events           broadcast events and queries
controllers      automatic tuning
"""

from meshnode.node.node import Node

__all__ = ["Node"]
