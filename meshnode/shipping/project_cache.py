"""A host's cache of shipped projects: their files and their environments, by digest."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import sys
import tomllib
import uuid
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from importlib.metadata import PathDistribution
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from meshnode.core.text.text_files import read_leniently
from meshnode.errors import AppError, InvalidInput, MeshError, StorageError
from meshnode.shipping.active_environment import ActiveEnvironment
from meshnode.shipping.disk_cache import DiskCache, run_to_completion
from meshnode.shipping.installer import UNMET, install
from meshnode.shipping.overlay import Environment, create_overlay, packages_of, site_folders
from meshnode.shipping.project import Project
from meshnode.shipping.requirements import Requirements, find_requirements, is_installed
from meshnode.shipping.verified_files import reader_of, set_modified, write_verified
from meshnode.shipping.versions import Versions, distributions

__all__ = ["MAX_CACHE_BYTES", "Environment", "ProjectCache"]

MAX_CACHE_BYTES = 10 * 2**30
_CONTENT = "content"
_DOWNLOADS = "downloads"  # uv's own cache


class ProjectCache:
    """Checks out projects and builds their environments. Several processes may share `root`.

    Beyond `max_bytes`, the least recently used entries are evicted, but never one that is in use.
    """

    def __init__(self, root: Path, max_bytes: int = MAX_CACHE_BYTES) -> None:
        self._root = root
        self._cache = DiskCache(root, max_bytes)

    def temporary_folder(self) -> contextlib.AbstractAsyncContextManager[Path]:
        """Provide an unused path, which is removed after the context, or after a crash. Raises OSError."""
        return self._cache.hold(f"temporary-{uuid.uuid4().hex}")

    def trim(self) -> None:
        """Evict unused entries, if they exceed the bound or the disk is nearly full. Blocks."""
        self._cache.trim()

    async def checkout(self, project: Project, chunks: Callable[[], AsyncIterator[bytes]], target: Path) -> None:
        """Write a private, writable copy of a project into `target`, which must be missing or empty.

        chunks: streams the content, as `project_chunks` does; called only on a miss. Raises InvalidInput or TooLarge
        for an invalid manifest or content, and MeshError on a disk error. The caller removes `target` in every case.
        """
        await run_to_completion(project.check)
        name, fetched = f"files-{project.digest}", False

        async def fetch(entry: Path) -> None:
            nonlocal fetched
            fetched = True
            with (entry / _CONTENT).open("wb") as file:
                remaining = project.size
                async for chunk in chunks():
                    remaining -= len(chunk)
                    if remaining < 0:
                        raise InvalidInput("the project's content is longer than its manifest states; send it again")
                    await run_to_completion(partial(file.write, chunk))

        try:
            if await run_to_completion(lambda: target.exists() and any(target.iterdir())):
                raise InvalidInput(f"{target} is not empty; check the project out into a new folder")
            while True:  # a second pass replaces a cached copy that was damaged
                async with self._cache.entry(name, fetch) as entry:
                    damaged = await run_to_completion(partial(_unpack_file, project, entry / _CONTENT, target))
                    if damaged is None:
                        return await run_to_completion(partial(_finish_checkout, project, target))
                    self._cache.invalidate(name)
                if fetched:
                    raise InvalidInput(f"{damaged!r} does not match its digest; send the project again")
        except OSError as error:
            raise MeshError(f"the project can't be written to {target}: {error.strerror or error}") from None

    @contextlib.asynccontextmanager
    async def environment(
        self,
        folder: Path,
        script: str | None,
        *,
        on_output: Callable[[bytes], None],
        extra: Sequence[str] = (),
        earlier: Versions | None = None,
        active: ActiveEnvironment | None = None,
    ) -> AsyncIterator[Environment]:
        """Provide the environment of a checkout for the duration of the context.

        script: the path in `folder` whose inline metadata takes precedence. on_output: receives uv's output.
        extra: requirements beyond the project's own. earlier: versions to install again, unless the requirements have
        changed. active: the submitter's environment.

        Raises AppError if they cannot be read or installed, and MeshError on a disk error.
        """
        async with contextlib.AsyncExitStack() as stack:
            try:
                needs = await run_to_completion(partial(find_requirements, folder, script, extra, active))
                base = None
                if needs.is_declared or needs.extra or needs.active:
                    needs, base = await self._enter_packages(stack, needs, earlier, on_output)
                private = await stack.enter_async_context(self.temporary_folder())
                paths = active.paths if active else []
                environment = await run_to_completion(partial(create_overlay, private, base, needs, paths))
                # A library's load_dotenv() searches upwards from its own file, and must not reach the host's.
                (self._root / ".env").touch()
                source = base if needs.is_declared or needs.active else None
                packages = await run_to_completion(partial(packages_of, source))
                shortfall = await run_to_completion(partial(_shortfall, needs, active, source))
            except OSError as error:
                raise MeshError(f"the environment can't be built in {self._root}: {error.strerror or error}") from None
            versions = Versions(needs.identity, packages)
            if absent := ", ".join(name for name in needs.expected if name not in (*packages, "meshnode")):
                needs.warnings.append(f"not installed, because pyproject.toml does not require them: {absent}")
            if changed := earlier and versions.differences(earlier):
                needs.warnings.append(f"this attempt has {changed}; if its requests differ, they are paid for again")
            yield replace(environment, versions=versions, warnings=needs.warnings, shortfall=shortfall)

    async def _enter_packages(
        self,
        stack: contextlib.AsyncExitStack,
        needs: Requirements,
        earlier: Versions | None,
        on_output: Callable[[bytes], None],
    ) -> tuple[Requirements, Path | None]:
        """Install the closest that this host can get to the preferred Python and the earlier versions."""
        choices = [replace(needs, python=needs.preferred_python), needs] if needs.preferred_python else [needs]
        if earlier is not None and needs.is_declared and earlier.requirements == needs.identity:
            own = needs.active.packages if needs.active else {}  # its user may have changed these on purpose
            wanted = {name: version for name, version in sorted(earlier.packages.items()) if name not in own}
            pins = [*needs.constraints, *(f"{name}=={version}" for name, version in wanted.items())]
            cached = await run_to_completion(lambda: [packages_of(self._root / _name_of(one)) for one in choices])
            pinned = zip(choices, cached, strict=True)
            choices[:0] = [
                one if has.items() >= wanted.items() else replace(one, constraints=pins) for one, has in pinned
            ]
        while True:
            choice = choices.pop(0)
            try:
                entry = self._cache.entry(_name_of(choice), partial(self._install, choice, on_output))
                base = await stack.enter_async_context(entry)
            except AppError:
                if choices:
                    continue
                if needs.is_declared or needs.active is None or not all(map(is_installed, needs.extra)):
                    raise
                return replace(needs, active=None), None  # the node's packages may do; see `_shortfall`
            else:
                if needs.preferred_python not in ("", choice.python):
                    python = f"the project's Python {needs.preferred_python}"
                    needs.warnings.append(f"{python} failed here, so it is not used; the log says why")
                return choice, base

    async def _install(self, needs: Requirements, on_output: Callable[[bytes], None], entry: Path) -> None:
        async with self._cache.hold(_DOWNLOADS) as downloads:
            try:
                await install(needs, entry, downloads, on_output)
            finally:
                await run_to_completion(partial(self._cache.mark_complete, _DOWNLOADS))


async def write_project(project: Project, chunks: AsyncIterator[bytes], target: Path) -> None:
    """Like `ProjectCache.checkout`, for content that this host stores already, and so need not cache."""
    loop = asyncio.get_running_loop()

    async def next_chunk() -> bytes:
        return await anext(chunks, b"")

    read = reader_of(iter(lambda: asyncio.run_coroutine_threadsafe(next_chunk(), loop).result(), b""))
    await run_to_completion(project.check)
    try:
        if (damaged := await run_to_completion(partial(_unpack, project, read, target))) is not None:
            raise InvalidInput(f"{damaged!r} does not match its digest; send the project again")
        await run_to_completion(partial(_finish_checkout, project, target))
    except OSError as error:
        kind = StorageError if error.errno in (errno.ENOSPC, errno.EDQUOT) else MeshError  # another host may have room
        raise kind(f"the project can't be written to {target}: {error.strerror or error}") from None


def _shortfall(needs: Requirements, active: ActiveEnvironment | None, entry: Path | None) -> str:
    """Describe how an environment differs from the submitter's.

    Raises AppError if that affects a package which the command imports, and the project lists none.
    """
    if active is None:
        return ""
    if entry is not None and (entry / UNMET).exists():
        return (entry / UNMET).read_text()
    found = distributions(site_folders(entry))
    if entry is not None and "meshnode" in found and needs.python == sys.executable:  # see `create_overlay`
        found = distributions(site_folders(None)) | found
    has = {name: version.partition("+")[0] for name, (version, _) in found.items()}
    wanted = {name: version.partition("+")[0] for name, version in active.packages.items() if name != "meshnode"}
    differences = {
        name: f"{name} {has[name]} instead of {version}" if name in has else f"no {name} {version}"
        for name, version in wanted.items()
        if has.get(name) != version and (name in active.imported or not needs.is_declared)
    }
    if not needs.is_declared and (needed := [differences[name] for name in active.imported if name in differences]):
        raise AppError(
            f"this host cannot reproduce your environment: it gets {', '.join(needed)}; "
            f"list versions or wheels that it can install in requirements.txt, or add --here"
        )
    builds = {
        name: f"{name} {found[name][0]} instead of {version}"
        for name, version in active.packages.items()
        if "+" in version and name in wanted and name in found and found[name][0] != version
    }
    listed = list((builds | _dropped_extras(needs, wanted, found) | differences).values())
    if needs.python == sys.executable and active.minor != (own := "{}.{}".format(*sys.version_info)):
        listed.insert(0, f"Python {own} instead of {active.minor}")
    more = f" and {len(listed) - 10} more differences" if len(listed) > 10 else ""
    return f"unlike your environment, the job has {', '.join(listed[:10])}{more}" if listed else ""


def _dropped_extras(
    needs: Requirements, wanted: Collection[str], found: Mapping[str, tuple[str, Path]]
) -> dict[str, str]:
    """Describe, by name, the missing packages of each extra that the submitter has installed in full."""
    if all(name in found for name in wanted):
        return {}
    extras: dict[str, list[str]] = {}
    for package, (_, info) in found.items():
        for line in PathDistribution(info).requires or ():
            for extra in re.findall(r"""extra *== *["']([^"']+)""", line):
                extras.setdefault(f"{package}[{extra}]", []).append(line)
    with contextlib.suppress(ValueError, LookupError, TypeError, AttributeError):
        project = tomllib.loads(read_leniently(needs.base / "pyproject.toml"))["project"]
        extras |= {f"{project['name']}[{extra}]": lines for extra, lines in project["optional-dependencies"].items()}
    dropped: dict[str, str] = {}
    for extra, lines in extras.items():
        with contextlib.suppress(ValueError, LookupError):
            context, required = {"extra": extra.partition("[")[2][:-1]}, map(Requirement, lines)
            names = [canonicalize_name(one.name) for one in required if not one.marker or one.marker.evaluate(context)]
            if all(name in wanted for name in names):
                dropped |= {str(name): f"no {name} of {extra}" for name in names if name not in found}
    return dropped


def _name_of(needs: Requirements) -> str:
    return f"packages-{needs.digest}"


def _finish_checkout(project: Project, target: Path) -> None:
    """Add the folders, the links and the modification times."""
    for folder in project.folders:
        with contextlib.suppress(FileExistsError, NotADirectoryError):  # a file's name, where case is ignored
            (target / folder).mkdir(parents=True, exist_ok=True)
    for path, destination in project.links.items():
        (link := target / path).parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(os.path.relpath(target.resolve() / destination, link.parent.resolve()))
    for path, modified_ns in project.modified_ns.items():
        set_modified(target / path, modified_ns)


def _unpack_file(project: Project, content: Path, target: Path) -> str | None:
    with open(os.open(content, os.O_RDONLY | os.O_CREAT, 0o600), "rb") as source:
        return _unpack(project, source.read, target)


def _unpack(project: Project, read: Callable[[int], bytes], target: Path) -> str | None:
    """Split the content into files. Return the path of the first one that fails verification, if any."""
    target.mkdir(mode=0o700, parents=True, exist_ok=True)
    for one in project.files:
        path = target / one.path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)  # from a damaged copy
        if not write_verified(path, one, read):
            return one.path
    return None
