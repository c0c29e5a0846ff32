"""Errors for a missing home directory and a read-only file system."""

from __future__ import annotations

import errno
import os
import pwd
import tempfile
from typing import Any

import pytest

from meshnode.core.host.runtime_directory import runtime_dir
from meshnode.core.host.socket_directories import require_socket_directory
from meshnode.errors import ConfigError
from meshnode.gateway.api_key import SharedKey


def test_a_user_without_a_passwd_entry_must_set_home(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(_: int) -> Any:
        raise KeyError

    monkeypatch.setattr(pwd, "getpwuid", unknown)
    for name in ("HOME", "XDG_RUNTIME_DIR", "XDG_CACHE_HOME", "XDG_STATE_HOME", "MESHNODE_RUNTIME_DIR"):
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(ConfigError, match=rf"user {os.getuid()} has no home directory; set HOME"):
        runtime_dir()
    assert SharedKey(None).current(), "the default key file must not prevent startup"


def test_no_writable_directory_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(**_: Any) -> str:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(tempfile, "mkdtemp", refuse)
    with pytest.raises(ConfigError, match=r"cannot create the workers' socket \(Read-only file system\); .*TMPDIR"):
        require_socket_directory()
