"""A user without a home, and a machine without a folder that can be written: one line that says what to do."""

from __future__ import annotations

import errno
import os
import pwd
import tempfile
from typing import Any

import pytest

from meshnode.core.host.node_registry import runtime_dir
from meshnode.core.host.socket_directories import door_directory
from meshnode.errors import ConfigError
from meshnode.server.gateway.api_key import model_key


def test_a_user_that_no_passwd_file_knows_is_told_to_set_home(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(_: int) -> Any:
        raise KeyError

    monkeypatch.setattr(pwd, "getpwuid", unknown)
    for name in ("HOME", "XDG_RUNTIME_DIR", "XDG_CACHE_HOME", "XDG_STATE_HOME", "MESHNODE_RUNTIME_DIR"):
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(ConfigError, match=rf"user {os.getuid()} has no home directory; set HOME"):
        runtime_dir()
    assert model_key(None), "nobody asked for that file: it keeps no node from starting"


def test_where_no_folder_can_be_written_it_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(**_: Any) -> str:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(tempfile, "mkdtemp", refuse)
    with pytest.raises(ConfigError, match=r"no place for the workers' socket \(Read-only file system\); .*TMPDIR"):
        door_directory()
