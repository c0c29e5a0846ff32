"""The requests to the hosts that accept apps."""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

from channels.transport import ChannelName
from consensus.machines.promotions import Promote
from consensus.machines.releases import Code, Release
from meshnode.mesh import Request
from meshnode.programs.tasks.run_code import OWN_FILES

#: What a host without the setting `app` loads from a pushed folder.
DEFAULT_APP = "app:app"
#: Stands for the app that a host was started with, which runs while it has no unnamed release.
OWN_APP = Release(Code(OWN_FILES, installs=False), skip_build=True)
BUILD_S = 1800.0  # to install an app's packages, load it and build its programs


class Built(msgspec.Struct, array_like=True, frozen=True):
    """release: with the facts of this host's build. versions: the stored states that it used, unless version 0.

    roles: the paths of each ecosystem's roles.
    """

    release: Release
    versions: dict[str, int]
    warnings: list[str]
    roles: dict[str, list[str]]


class BuildRelease(Request[Built | None], array_like=True, frozen=True):
    """Request to start a release's workers, and to keep them until `Settle`. None: the host takes no such app.

    after: the log index whose states apply. states: new ones. source: a node that has the files. archive: the files
    themselves. Fails with AppError or InvalidInput if it does not build.
    """

    command: ClassVar[str] = "mesh.app.build"
    reply: ClassVar[Any] = Built | None

    release: Release
    after: int
    states: tuple[Promote, ...] = ()
    source: str = ""
    archive: bytes = b""


class Settle(Request[list[str]], array_like=True, frozen=True):
    """Request to apply the releases as of a log index, and to let go of built code. Returns the offered programs."""

    command: ClassVar[str] = "mesh.app.settle"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = list[str]

    after: int
    built: list[Code]


class Hosted(msgspec.Struct, array_like=True, frozen=True):
    """An app that a host should run. working: the programs that it can run. problem: why it cannot run the others."""

    name: str
    code: Code
    working: frozenset[str]
    problem: str


class ListHosted(Request[list[Hosted]], array_like=True, frozen=True):
    """Request for the apps that a host should run."""

    command: ClassVar[str] = "mesh.app.hosted"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = list[Hosted]


class ListUnbuilt(Request[list[str]], array_like=True, frozen=True):
    """Request for the programs that a node offers, but has failed to build."""

    command: ClassVar[str] = "mesh.app.unbuilt"
    channel: ClassVar[ChannelName] = "coordination"
    reply: ClassVar[Any] = list[str]
