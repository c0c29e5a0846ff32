"""A peer-to-peer mesh that runs, evaluates and improves LM programs on the machines you have.

The front door. `App` declares programs, handlers, tools and metrics; `Node` is one member of the mesh, for asyncio;
`connect` is the same for blocking code (notebooks, DSPy); `Config` holds a node's settings; `register` lets a type of
your own travel; `variables_at` opens shared variables without a node; every error derives from `MeshError`.

The layers, each seeing only what stands below it:

    cli, observe, evaluation, storage      what people do with a mesh; see a node only through `meshnode.mesh.Mesh`
    node                                   one node: its life, and how its parts are put together
    controllers                            what a node turns by itself, within bounds
    door, models                           language models of the mesh, and the address where any client asks them
    homes                                  the same state over a log elsewhere: in this process, in Redis
    membership, replication, workers       gossip, replicated state, worker processes
    runtime, persistence                   drivers of pure cores and supervised tasks; log and snapshots on disk
    consensus                              agreement, pure: Raft and the Byzantine vote
    channels                               transport: four ZeroMQ channels, one envelope

Names are imported when first used: a worker process that only needs `App` loads nothing of the node.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

import channels
from meshnode._moved import MOVED, MovedModules

if not hasattr(channels, "__meshnode__"):
    raise ImportError(
        f"another package named 'channels' ({getattr(channels, '__file__', 'a namespace')}) hides meshnode's own, as "
        "Django Channels does; install meshnode in a virtual environment of its own"
    )

if TYPE_CHECKING:
    from meshnode.core.config.node import Config
    from meshnode.core.user_types import StandIn, register
    from meshnode.errors import (
        AppError,
        BudgetUsedUp,
        Closed,
        ConfigError,
        InvalidInput,
        JoinError,
        MeshError,
        MeshTimeout,
        NoLeader,
        OutcomeUnknown,
        Overloaded,
        RemoteError,
        TooLarge,
        UnknownMethod,
        Unreachable,
        WorkerCrashed,
    )
    from meshnode.evaluation.datasets import read_examples
    from meshnode.mesh import Member, MemberChange, Mesh
    from meshnode.node import Node
    from meshnode.node.blocking_client import BlockingMesh, connect
    from meshnode.node.standalone_variables import variables_at
    from meshnode.optimisation.progress_display import show_progress
    from meshnode.programs.app import App
    from meshnode.programs.roles import ecosystem, role

__version__ = "0.2.0"

sys.meta_path.insert(0, MovedModules())

_HOME = {
    "App": "meshnode.programs.app",
    "BlockingMesh": "meshnode.node.blocking_client",
    "Config": "meshnode.core.config.node",
    "Member": "meshnode.mesh",
    "MemberChange": "meshnode.mesh",
    "Mesh": "meshnode.mesh",
    "Node": "meshnode.node",
    "StandIn": "meshnode.core.user_types",
    "connect": "meshnode.node.blocking_client",
    "ecosystem": "meshnode.programs.roles",
    "read_examples": "meshnode.evaluation.datasets",
    "register": "meshnode.core.user_types",
    "role": "meshnode.programs.roles",
    "show_progress": "meshnode.optimisation.progress_display",
    "variables_at": "meshnode.node.standalone_variables",
}

# Modules that people use by their own names: `meshnode.runs.load("last")`.
_MODULES = ("account", "pipelines", "recovery", "runs", "usage")

__all__ = [
    "App",
    "AppError",
    "BlockingMesh",
    "BudgetUsedUp",
    "Closed",
    "Config",
    "ConfigError",
    "InvalidInput",
    "JoinError",
    "Member",
    "MemberChange",
    "Mesh",
    "MeshError",
    "MeshTimeout",
    "NoLeader",
    "Node",
    "OutcomeUnknown",
    "Overloaded",
    "RemoteError",
    "StandIn",
    "TooLarge",
    "UnknownMethod",
    "Unreachable",
    "WorkerCrashed",
    "connect",
    "ecosystem",
    "read_examples",
    "register",
    "role",
    "show_progress",
    "variables_at",
]


def __getattr__(name: str) -> Any:
    if name in _MODULES or name in MOVED:
        return import_module(f"{__name__}.{name}")
    home = _HOME.get(name) or ("meshnode.errors" if name in __all__ else None)
    if home is None:
        raise AttributeError(f"module 'meshnode' has no attribute {name!r}")
    value = globals()[name] = getattr(import_module(home), name)
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, *_MODULES})


class _DspyComes:
    """Tells DSPy of the mesh's models, `mesh/NAME`, once it is imported: nobody who doesn't use it pays for it."""

    @classmethod
    def find_spec(cls, fullname: str, path: Any = None, target: Any = None) -> Any:
        """The package as others find it; None for anything else."""
        if fullname != "dspy" or cls not in sys.meta_path:
            return None
        sys.meta_path.remove(cls)
        import_module("meshnode.integrations.dspy_provider").expect_a_mesh()
        return sys.meta_path[0].find_spec(fullname, path, target)  # which now waits for it


if hasattr(sys.modules.get("dspy"), "LM"):
    import_module("meshnode.integrations.dspy_provider").expect_a_mesh()
else:
    sys.meta_path.insert(0, _DspyComes)
