"""Selects the app that a node loads at startup."""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnode.core.logs import get_logger
from meshnode.errors import AppError
from meshnode.programs.app import App, load_app_aside
from meshnode.workers.deploy.receiver import DEFAULT_APP, open_app_store

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

log = get_logger("meshnode.deploy")


class PendingApp(App):
    """Placeholder for an app that has not been pushed yet."""

    def __init__(self, location: str) -> None:
        super().__init__()
        self._loaded_from = location


def pushed_location(config: Config) -> str | None:
    """Return what a node without an app of its own loads: the default, once an app has been pushed to it."""
    store = open_app_store(config)
    return None if store is None or store.folder is None else DEFAULT_APP


async def load_accepted(config: Config, location: str) -> App:
    """Load the last pushed app if the node accepts pushes, otherwise the local app.

    Raises ConfigError or AppError. A node that accepts pushes gets a placeholder instead of AppError.
    """
    store = open_app_store(config, location)
    if store is None:
        return await load_app_aside(location)
    try:
        return await load_app_aside(location, store.folder)
    except AppError as error:
        log.warning("this node is waiting for an app: `meshnode app push`", why=str(error))
        return PendingApp(location)
