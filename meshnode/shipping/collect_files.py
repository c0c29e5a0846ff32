"""Collects the files of a folder for a push, a job or a run.

The first matching rule set wins: `.meshnodeignore` (gitignore syntax), the default list below, then the repository's
`.gitignore` files. A link to an excluded file is excluded too. A file that holds a secret is sent only if
`.meshnodeignore` has "!" followed by its exact path. A project also gets its `.env` files without their secrets, its
links, and its empty and ignored folders.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import stat
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

from pathspec import GitIgnoreSpec

from meshnode.core.config.secrets import ConfiguredSecrets
from meshnode.core.host.saved_mesh import DIRECTORY_VARIABLE, saved_run_store
from meshnode.core.host.user_directories import cache_dir, state_dir
from meshnode.core.text.redaction import secret_files_of, secrets_of
from meshnode.core.text.text_files import read_if_present, read_leniently
from meshnode.errors import ConfigError, InvalidInput, TooLarge
from meshnode.shipping.bundle import MAX_BYTES, MAX_FILES, File, check, file_of, path_error
from meshnode.shipping.dotenv_files import dotenv_above, is_dotenv, without_secrets
from meshnode.shipping.secret_files import SecretDetector, secrets_in_file

IGNORE_FILE = ".meshnodeignore"
CHUNK_BYTES = 2**20
MAX_IGNORED_SUBFOLDERS = 100  # more are a cache or a data set, rather than a layout for results
#: Conventional names of files with secrets.
SENSITIVE_NAMES = """
*.env
.env.*
.env[~_-]*
*.env~
*.env.bak
secrets.toml
.envrc
*.key
*.pem
*.p12
*.pfx
id_rsa*
id_ed25519*
id_ecdsa*
.netrc
.npmrc
.pgpass
.git-credentials
.pypirc
.ssh
.aws
"""
#: Excluded by default: secrets, tool state and generated files. Pins are sent even if Git ignores them.
DEFAULT_IGNORES = f"""{SENSITIVE_NAMES}
.git
.hg/
.svn/
.venv
venv
node_modules
__pycache__/
*.py[cod]
*.egg-info/
.*_cache/
.hypothesis/
.tox/
.nox/
.ipynb_checkpoints/
.idea/
.vscode/
.DS_Store
.gitignore
.meshnodeignore
!uv.lock
!poetry.lock
!pdm.lock
!Pipfile.lock
!.python-version
"""
_DEFAULTS = GitIgnoreSpec.from_lines(DEFAULT_IGNORES.splitlines())
#: A folder that holds one of these is a virtual environment, or a node's data.
_MARKS = ("pyvenv.cfg", "identity.key")


@dataclass
class Layout:
    """The parts of a project beside its files, which `collect` fills in; see `Project`.

    secret_names: variables to withhold from `.env` files, whatever their values.
    is_result: tells an earlier job's result by its path and status. It is sent only if `.meshnodeignore` includes it.
    named: files and folders to send even if Git ignores them.
    """

    secret_names: Collection[str] = ()
    is_result: Callable[[str, os.stat_result], bool] | None = None
    named: Collection[str] = ()
    folders: list[str] = field(default_factory=list)
    links: dict[str, str] = field(default_factory=dict)
    outer_dotenv: bytes = b""
    withheld: list[str] = field(default_factory=list)
    withheld_files: list[str] = field(default_factory=list)


def gather(folder: Path, secrets: ConfiguredSecrets | None = None) -> tuple[list[File], list[str]]:
    """Return the files of a push, with their content, and the excluded paths. See `collect`."""
    return collect(folder, secrets, MAX_FILES, MAX_BYTES, with_data=True)


def collect(
    folder: Path,
    secrets: ConfiguredSecrets | None,
    max_files: int,
    max_bytes: int,
    *,
    with_data: bool,
    may_be_empty: bool = False,
    layout: Layout | None = None,
) -> tuple[list[File], list[str]]:
    """Return the files to send, sorted, and the excluded paths (folders end with "/").

    secrets: those of this host's nodes; secrets in the environment and the folder's settings are added. Raises
    InvalidInput, or TooLarge before reading any content.
    """
    if not folder.is_dir():
        raise InvalidInput(f"{folder}: no such folder")
    root = folder.resolve()
    secrets = secrets or ConfiguredSecrets()
    rules = _IgnoreRules(root, secrets.state_folders, layout.named if layout else ())
    found: list[tuple[str, Path, os.stat_result]] = []
    size = 0
    for path, real, status in _walk(root, "", rules, layout):
        if layout and layout.is_result and layout.is_result(path, status) and not rules.is_included_by_user(path):
            rules.left_out.append(path)
            continue
        found.append((path, real, status))
        size += status.st_size
        if len(found) > max_files or size > max_bytes:
            largest = max(found, key=lambda one: one[2].st_size)
            more = f"{max_files:,} files" if len(found) > max_files else f"{max_bytes >> 20:,} MiB"
            raise TooLarge(
                f"{folder} has more than {more}, the largest is {largest[0]!r}; exclude files in {IGNORE_FILE}"
            )
    detector = _detector(root, [path for path, _, _ in found], rules.left_out, secrets)
    files, withheld = [], []
    for path, real, status in found:
        if layout is not None and is_dotenv(path) and not rules.is_forced(path):
            rules.left_out.append(path)
            continue
        file = _read(path, real, status, None if rules.is_forced(path) else detector, with_data=with_data)
        if file is None:
            withheld.append(path)
        else:
            files.append(file)
    if withheld and not files:
        raise InvalidInput(f"{withheld[0]!r} holds a secret, which leaves no files to send; remove the secret from it")
    if layout is not None:
        files = sorted(
            [*files, *_dotenv_files(root, files, rules, detector, layout)], key=lambda one: one.path.split("/")
        )
        layout.withheld_files = [path for path in withheld if not path_error(path)]
        layout.links = {path: target for path, target in layout.links.items() if path not in withheld}
    if files or not may_be_empty:
        check(files, max_files, max_bytes)
    return files, withheld + rules.left_out  # the unexpected ones first: the command abbreviates this list


def _dotenv_files(
    root: Path, files: list[File], rules: _IgnoreRules, detector: SecretDetector, layout: Layout
) -> list[File]:
    """Return the excluded `.env` files without their secrets, unless `.meshnodeignore` excludes them."""
    paths = [path for path in rules.left_out if is_dotenv(path) and os.path.isfile(root / path)]
    paths = [path for path in paths if not rules.is_excluded_by_user(path) and not path_error(path)]
    outer = None if rules.is_excluded_by_user(".env") else dotenv_above(root)
    sources = (root / one.path for one in files if one.path.endswith((".py", ".ipynb")))
    keeps_names = bool(paths or outer) and any("dotenv_values" in read_leniently(source) for source in sources)

    def settings_of(file: Path) -> bytes:
        content, names = without_secrets(file, detector, layout.secret_names, keeps_names=keeps_names)
        layout.withheld += [name for name in dict.fromkeys(names) if name not in layout.withheld]
        return content

    rules.left_out = [path for path in rules.left_out if path not in paths]
    layout.outer_dotenv = b"" if outer is None else settings_of(outer)
    return [file_of(path, settings_of(root / path)) for path in paths]


def is_ignored_by_default(path: str) -> bool:
    """Whether a path is that of a key or of a tool's own files. Folders end with "/"."""
    return bool(_DEFAULTS.check_file(path).include)


def listed_exclusions(root: Path) -> set[str]:
    """Return the lines of `.meshnodeignore` as paths, to tell whether it excludes something by its exact path."""
    return {os.path.normpath(line.strip().lstrip("/")) for line in read_if_present(root / IGNORE_FILE).splitlines()}


def _own_state(folders: Collection[Path]) -> set[str]:
    """Return the real paths of meshnode's state on this machine: its folders, and a run store outside them."""
    paths: list[str | Path] = [*folders, "~/.local/state/meshnode", os.environ.get(DIRECTORY_VARIABLE, "")]
    stores = [os.environ.get("MESHNODE_RUNS", "")]
    with contextlib.suppress(ConfigError):
        paths += [state_dir(), cache_dir()]
        stores.append(saved_run_store())
    paths += [store.removeprefix("sqlite:///") + end for store in stores if store for end in ("", "-wal", "-shm")]
    return {os.path.realpath(os.path.expanduser(path)) for path in paths if path}


def _detector(root: Path, included: list[str], excluded: list[str], secrets: ConfiguredSecrets) -> SecretDetector:
    secrets.values.update(secrets_of(os.environ))
    secrets.files.update(map(Path, secret_files_of(os.environ)))
    sensitive = [root / path for path in GitIgnoreSpec.from_lines(SENSITIVE_NAMES.split()).match_files(excluded)]
    secrets.files.update(sensitive)
    for file in (*sensitive, *(above / ".env" for above in root.parents)):  # load_dotenv() searches upwards
        secrets.values.update(secrets_in_file(file))
    for path in (*included, *excluded):
        if path.endswith(".toml"):
            secrets.add_toml(root / path)
    return SecretDetector(secrets)


class _IgnoreRules:
    """The ignore rules of an app folder."""

    def __init__(self, root: Path, state_folders: Collection[Path], named: Collection[str]) -> None:
        self._named = set(named)
        self._above_named = {f"{folder}/" for path in named for folder in PurePosixPath(path).parents}
        self.left_out: list[str] = []
        self._state = _own_state(state_folders)
        self._root = root
        self._own = _spec_of(root / IGNORE_FILE)
        self._gits: dict[Path, GitIgnoreSpec | None] = {}
        self._top = next((above for above in (root, *root.parents) if (above / ".git").exists()), root)

    def skips(self, path: str) -> bool:
        """Return whether a path is excluded, and record it if so. Folders end with "/"."""
        if excluded := self._excludes(path):
            self.left_out.append(path)
        return excluded

    def is_forced(self, path: str) -> bool:
        """Whether `.meshnodeignore` includes this file by its exact path."""
        if not self._own:
            return False
        lines = (str(getattr(pattern, "pattern", "")).strip() for pattern in self._own.patterns)
        return any(line in (f"!{path}", f"!/{path}") for line in lines)

    def is_excluded_by_user(self, path: str) -> bool:
        """Whether `.meshnodeignore` excludes a path."""
        return bool(self._own and self._own.check_file(path).include)

    def is_included_by_user(self, path: str) -> bool:
        """Whether a "!" line of `.meshnodeignore` matches a path."""
        return self._own is not None and self._own.check_file(path).include is False

    def ignored_folders(self, path: str) -> Iterator[str]:
        """Yield an excluded folder and those in it, except for tools' own, and those below one of `.meshnodeignore`."""
        if not self._is_state(path) and not is_ignored_by_default(path):
            yield path
            if not self.is_excluded_by_user(path):
                with contextlib.suppress(OSError), os.scandir(self._root / path) as entries:
                    for name in sorted(one.name for one in entries if one.is_dir(follow_symlinks=False)):
                        yield from self.ignored_folders(f"{path}{name}/")

    def excludes_target(self, target: Path) -> bool:
        """Whether a link's target, or a folder above it, is excluded."""
        path = target.relative_to(self._root)
        return self._excludes(str(path)) or any(self._excludes(f"{folder}/") for folder in path.parents[:-1])

    def _is_state(self, path: str) -> bool:
        is_marked = path.endswith("/") and any(os.path.exists(self._root / path / mark) for mark in _MARKS)
        return is_marked or str(self._root / path) in self._state

    def _excludes(self, path: str) -> bool:
        if self._is_state(path):
            return True
        gits = () if self._is_named(path) else self._git(path)
        for spec, relative in ((self._own, path), (_DEFAULTS, path), *gits):
            if spec is not None and (ignored := spec.check_file(relative).include) is not None:
                return ignored
        return False

    def _is_named(self, path: str) -> bool:
        """Whether a path is named, or lies above or below a named one."""
        whole = PurePosixPath(path)
        return bool(self._named) and (
            path in self._above_named or not self._named.isdisjoint(map(str, (whole, *whole.parents)))
        )

    def _git(self, path: str) -> Iterator[tuple[GitIgnoreSpec | None, str]]:
        """Yield each .gitignore that applies to a path, nearest first, with the path relative to it."""
        whole = self._root / path
        for above in whole.parents:
            if above not in self._gits:
                self._gits[above] = _spec_of(above / ".gitignore")
            yield self._gits[above], str(whole.relative_to(above)) + ("/" if path.endswith("/") else "")
            if above == self._top:
                return


def _spec_of(file: Path) -> GitIgnoreSpec | None:
    lines = read_if_present(file).splitlines()
    try:
        return GitIgnoreSpec.from_lines(lines) if lines else None
    except ValueError as error:
        raise InvalidInput(f"{file}: {error}; separate folders with '/'") from None


def _walk(
    root: Path, below: str, rules: _IgnoreRules, layout: Layout | None
) -> Iterator[tuple[str, Path, os.stat_result]]:
    """Yield the relative path, real path and stat result of each included file, in order."""
    with os.scandir(root / below) as entries:
        for entry in sorted(entries, key=lambda one: one.name):
            path = below + entry.name
            if entry.is_dir(follow_symlinks=False):
                folders = [path := f"{path}/"]
                if rules.skips(path):
                    folders = list(itertools.islice(rules.ignored_folders(path), MAX_IGNORED_SUBFOLDERS + 2))
                    folders = folders[:1] if len(folders) > MAX_IGNORED_SUBFOLDERS + 1 else folders
                else:
                    yield from _walk(root, path, rules, layout)
                if layout is not None:
                    layout.folders += [folder[:-1] for folder in folders if not path_error(folder[:-1])]
            elif not rules.skips(path):
                real = Path(entry.path)
                if entry.is_symlink():
                    real = Path(os.path.realpath(real))
                    if not real.is_relative_to(root) or (layout is None and not real.is_file()):
                        raise InvalidInput(
                            f"{path!r} is a link to {str(real)!r}, which is not a file in this folder; "
                            f"add it to {IGNORE_FILE}, or copy its target"
                        )
                    is_excluded = real.is_file() and rules.excludes_target(real)
                    if is_excluded and not rules.is_forced(path):
                        rules.left_out.append(path)
                        continue
                    if layout is not None and not is_excluded and not is_dotenv(path):
                        layout.links[path] = str(real.relative_to(root))
                    if not real.is_file():  # a link to a file is listed too, so that it can be a script or an import
                        continue
                status = real.stat()
                if stat.S_ISREG(status.st_mode):  # a socket or a pipe has nothing to send
                    yield path, real, status


def _read(
    path: str, real: Path, status: os.stat_result, detector: SecretDetector | None, *, with_data: bool
) -> File | None:
    """Return a file's entry, or None if it holds a secret."""
    digest, size, chunks, previous = hashlib.sha256(), 0, [], b""
    if detector is not None and detector.is_secret_file(status):
        return None
    for chunk in read_chunks(path, real):
        size += len(chunk)
        if size > status.st_size:
            raise InvalidInput(
                f"{path!r} grew while being read; add it to {IGNORE_FILE}, or stop the process writing it"
            )
        if detector is not None and detector.holds_secret(chunk, previous):
            return None
        digest.update(chunk)
        previous = chunk
        if with_data:
            chunks.append(chunk)
    data = b"".join(chunks) if with_data else None
    return File(path, size, digest.digest(), bool(status.st_mode & stat.S_IXUSR), data)


def read_chunks(path: str, real: Path) -> Iterator[bytes]:
    """Yield the content of the file `real`. Raises InvalidInput, which calls it `path`."""
    try:
        with real.open("rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk
    except OSError as error:
        raise InvalidInput(f"cannot read {path!r}: {error.strerror}; fix that, or add it to {IGNORE_FILE}") from None
