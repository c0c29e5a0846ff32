"""The length limit and the default of a member's name."""

from __future__ import annotations

import os

MAX_NODE_NAME_CHARS = 64


def default_name(node_id: str, *, is_persistent: bool) -> str:
    """Return the name of a member that was given none: its host's name and the start of its id.

    A host may run hundreds of short-lived members, so they need enough digits to differ. The name of a persistent
    identity must never change, because users' programs may refer to it.
    """
    suffix = f"-{node_id[: 4 if is_persistent else 8]}"
    host = os.uname().nodename.split(".")[0]
    return host[: MAX_NODE_NAME_CHARS - len(suffix)] + suffix
