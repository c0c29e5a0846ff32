"""The app of a node: the one that it was sent last, if it accepts apps, or one that is still to come."""

from __future__ import annotations

from typing import TYPE_CHECKING

import structlog

from meshnode.errors import AppError
from meshnode.programs.app import App, load_app_aside
from meshnode.workers.deploy.receiver import open_kept

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

log = structlog.get_logger("meshnode.shipping")


class Awaited(App):
    """Stands for an app that is still to come to this host."""

    def __init__(self, location: str) -> None:
        super().__init__()
        self._loaded_from = location


async def load_accepted(config: Config, location: str) -> App:
    """The app that a node runs: the one that it was sent last, if it accepts apps, else its own.

    Raises ConfigError, and AppError if it does not load. One that accepts apps waits for another then.
    """
    kept = open_kept(config)
    if kept is None:
        return await load_app_aside(location)
    try:
        return await load_app_aside(location, kept.folder)
    except AppError as error:
        log.warning("this node waits for an app: `meshnode app push`", why=str(error))
        return Awaited(location)
