"""Keeps the public import paths of earlier releases working.

An old path yields the same module object as the new one, so `isinstance` and monkeypatching work through either. Type
checkers do not see these aliases; new code uses the new paths.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

#: Old path to new path, both below `meshnode`. A package's row also covers the submodules that kept their names.
MOVED = {
    "app": "programs.app",
    "blocking": "node.blocking.client",
    "blocking_state": "state.blocking_api",
    "carried": "core.user_types",
    "config": "core.config.node",
    "data_files": "evaluation.datasets",
    "declarations": "state.variable_declarations",
    "demos": "optimization.demos",
    "door": "gateway",
    "door.reach": "models.gateway_address",
    "ecosystems": "workers.ecosystems",
    "ecosystems.blocking": "workers.ecosystems.blocking_api",
    "evaluation.store": "storage",
    "host": "core.host",
    "host.local_nodes": "core.host.node_registry",
    "integrations.dspy_hooks": "integrations.dspy_patches.hooks",
    "integrations.dspy_media_guard": "integrations.dspy_patches.media_guard",
    "integrations.dspy_metering": "integrations.dspy_patches.metering",
    "integrations.dspy_requests": "integrations.dspy_patches.requests",
    "integrations.dspy_upstream": "integrations.dspy_patches.upstream",
    "integrations.dspy_wire": "integrations.dspy_patches.wire",
    "lm": "models.embedded",
    "lm.usage": "usage",
    "models.asking": "models.python_api",
    "models.blocking": "models.blocking_api",
    "models.calls": "models.request_types",
    "models.settings": "core.config.models",
    "models.worker": "models.worker_client",
    "observe": "server",
    "observe.logs": "core.logs",
    "optimisation": "optimization",
    "optimisation.space": "optimization.search_space",
    "progress": "optimization.progress_display",
    "replication": "state.replication",
    "roles": "programs.roles",
    "runs.comparison": "evaluation.comparison",
    "runs.store": "storage",
    "server.gateway": "gateway",
    "sessions": "state.sessions",
    "standalone": "node.core.standalone_variables",
    "tools": "programs.tools",
    "values": "core.serialization",
    "variables": "state.variables",
    "watching": "state.watch",
}
#: The modules that were directly in `node`, by their subpackage. Those that began with its name lost that prefix.
_NODE_MODULES = {
    "blocking": "blocking_client blocking_demos blocking_events join_progress",
    "core": "addresses admission certificate_expiry coordination_calls core_assembly core_components core_node "
    "data_directory direct_links dispatch drain events facade former_mesh listeners live_topics member_directory "
    "membership_log reconnect relay_handover standalone_variables state_backend telemetry user_handlers",
    "features": "assembly code_pools components http_setup job_client job_site node payer run_defaults run_workers "
    "succession task_service",
}
MOVED |= {
    f"node.{name}": f"node.{package}.{name.removeprefix(f'{package}_')}"
    for package, names in _NODE_MODULES.items()
    for name in names.split()
}


def current_path(name: str) -> str | None:
    """Return the current path of a module that has moved, or None for any other module."""
    root, _, path = name.partition(".")
    if root != "meshnode":
        return None
    package = path
    while package and package not in MOVED:
        package = package.rpartition(".")[0]
    return f"meshnode.{MOVED[package]}{path.removeprefix(package)}" if package else None


class MovedModules:
    """The import finder and loader for old paths."""

    def find_spec(self, name: str, _path: object = None, _target: object = None, /) -> ModuleSpec | None:
        """Claim an old path whose module still exists."""
        current = current_path(name)
        if current is None or find_spec(current) is None:
            return None
        return ModuleSpec(name, self, loader_state=current)  # type: ignore[arg-type]  # importlib.abc is slow to import

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create the placeholder that `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        """Register the real module under the old path."""
        assert module.__spec__ is not None
        sys.modules[module.__name__] = import_module(module.__spec__.loader_state)
