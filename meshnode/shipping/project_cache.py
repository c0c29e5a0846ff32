"""A host's cache of shipped projects: their files and their environments, by digest."""

from __future__ import annotations

import contextlib
import os
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from pathlib import Path

from meshnode.errors import InvalidInput, MeshError
from meshnode.shipping.disk_cache import DiskCache, run_to_completion
from meshnode.shipping.installer import install
from meshnode.shipping.overlay import Environment, create_overlay, node_environment
from meshnode.shipping.project import Project
from meshnode.shipping.requirements import Requirements, find_requirements
from meshnode.shipping.verified_files import write_verified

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
                    damaged = await run_to_completion(partial(_unpack, project, entry / _CONTENT, target))
                    if damaged is None:
                        return
                    self._cache.invalidate(name)
                if fetched:
                    raise InvalidInput(f"{damaged!r} does not match its digest; send the project again")
        except OSError as error:
            raise MeshError(f"the project can't be written to {target}: {error.strerror or error}") from None

    @contextlib.asynccontextmanager
    async def environment(
        self, folder: Path, script: str | None, *, on_output: Callable[[bytes], None], extra: Sequence[str] = ()
    ) -> AsyncIterator[Environment]:
        """Provide the environment of a checkout for the duration of the context.

        script: the path in `folder` whose inline metadata takes precedence. on_output: receives uv's output.
        extra: requirements beyond the project's own. Raises AppError if they cannot be read or installed, and
        MeshError on a disk error.
        """
        async with contextlib.AsyncExitStack() as stack:
            try:
                needs = await run_to_completion(partial(find_requirements, folder, script, extra))
                if needs.is_declared or extra:
                    base = None
                    if needs.is_declared or needs.extra:
                        build = partial(self._install, needs, on_output)
                        base = await stack.enter_async_context(self._cache.entry(f"packages-{needs.digest}", build))
                    private = await stack.enter_async_context(self.temporary_folder())
                    environment = await run_to_completion(partial(create_overlay, private, base, needs))
                else:
                    environment = node_environment()
            except OSError as error:
                raise MeshError(f"the environment can't be built in {self._root}: {error.strerror or error}") from None
            yield environment

    async def _install(self, needs: Requirements, on_output: Callable[[bytes], None], entry: Path) -> None:
        async with self._cache.hold(_DOWNLOADS) as downloads:
            try:
                await install(needs, entry, downloads, on_output)
            finally:
                await run_to_completion(partial(self._cache.mark_complete, _DOWNLOADS))


def _unpack(project: Project, content: Path, target: Path) -> str | None:
    """Split the content into files. Return the path of the first one that fails verification, if any."""
    target.mkdir(mode=0o700, parents=True, exist_ok=True)
    with open(os.open(content, os.O_RDONLY | os.O_CREAT, 0o600), "rb") as source:
        for one in project.files:
            path = target / one.path
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=True)  # from a damaged copy
            if not write_verified(path, one, source.read):
                return one.path
    return None
