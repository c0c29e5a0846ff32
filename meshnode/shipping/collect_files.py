"""Collects the files of a folder for a push, a job or a run.

The first matching rule set wins: `.meshnodeignore` (gitignore syntax), the default list below, then the repository's
`.gitignore` files. A link to an excluded file is excluded too. A file that holds a secret is sent only if
`.meshnodeignore` has "!" followed by its exact path.
"""

from __future__ import annotations

import hashlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from pathspec import GitIgnoreSpec

from meshnode.core.config.secrets import ConfiguredSecrets
from meshnode.core.text.redaction import secret_files_of, secrets_of
from meshnode.errors import InvalidInput, TooLarge
from meshnode.shipping.bundle import MAX_BYTES, MAX_FILES, File, check
from meshnode.shipping.secret_files import SecretDetector, secrets_in_file

IGNORE_FILE = ".meshnodeignore"
CHUNK_BYTES = 2**20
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
#: Excluded by default: secrets, tool state and generated files.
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
"""
#: A folder that holds one of these is a virtual environment, or a node's data.
_MARKS = ("pyvenv.cfg", "identity.key")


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
) -> tuple[list[File], list[str]]:
    """Return the files to send, sorted, and the excluded paths (folders end with "/").

    secrets: those of this host's nodes; secrets in the environment and the folder's settings are added. Raises
    InvalidInput, or TooLarge before reading any content.
    """
    if not folder.is_dir():
        raise InvalidInput(f"{folder}: no such folder")
    root = folder.resolve()
    rules = _IgnoreRules(root)
    found: list[tuple[str, Path, os.stat_result]] = []
    size = 0
    for path, real, status in _walk(root, "", rules):
        found.append((path, real, status))
        size += status.st_size
        if len(found) > max_files or size > max_bytes:
            largest = max(found, key=lambda one: one[2].st_size)
            more = f"{max_files:,} files" if len(found) > max_files else f"{max_bytes >> 20:,} MiB"
            raise TooLarge(
                f"{folder} has more than {more}, the largest is {largest[0]!r}; exclude files in {IGNORE_FILE}"
            )
    detector = _detector(root, [path for path, _, _ in found], rules.left_out, secrets or ConfiguredSecrets())
    files, withheld = [], []
    for path, real, status in found:
        file = _read(path, real, status, None if rules.is_forced(path) else detector, with_data=with_data)
        if file is None:
            withheld.append(path)
        else:
            files.append(file)
    if withheld and not files:
        raise InvalidInput(f"{withheld[0]!r} holds a secret, which leaves no files to send; remove the secret from it")
    if files or not may_be_empty:
        check(files, max_files, max_bytes)
    return files, withheld + rules.left_out  # the unexpected ones first: the command abbreviates this list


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

    def __init__(self, root: Path) -> None:
        self.left_out: list[str] = []
        self._root = root
        self._own = _spec_of(root / IGNORE_FILE)
        self._ours = GitIgnoreSpec.from_lines(DEFAULT_IGNORES.splitlines())
        self._gits: dict[Path, GitIgnoreSpec | None] = {}
        self._top = next((above for above in (root, *root.parents) if (above / ".git").exists()), root)

    def skips(self, path: str) -> bool:
        """Return whether a path is excluded, and record it if so. Folders end with "/"."""
        if excluded := self._excludes(path):
            self.left_out.append(path)
        return excluded

    def is_forced(self, path: str) -> bool:
        """Whether `.meshnodeignore` includes this file by its exact path."""
        lines = (str(getattr(pattern, "pattern", "")).strip() for pattern in (self._own.patterns if self._own else ()))
        return any(line in (f"!{path}", f"!/{path}") for line in lines)

    def excludes_target(self, target: Path) -> bool:
        """Whether a link's target, or a folder above it, is excluded."""
        path = target.relative_to(self._root)
        return self._excludes(str(path)) or any(self._excludes(f"{folder}/") for folder in path.parents[:-1])

    def _excludes(self, path: str) -> bool:
        if path.endswith("/") and any(os.path.exists(self._root / path / mark) for mark in _MARKS):
            return True
        for spec, relative in ((self._own, path), (self._ours, path), *self._git(path)):
            if spec is not None and (ignored := spec.check_file(relative).include) is not None:
                return ignored
        return False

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
    try:
        return GitIgnoreSpec.from_lines(file.read_text(errors="replace").splitlines())
    except OSError:
        return None


def _walk(root: Path, below: str, rules: _IgnoreRules) -> Iterator[tuple[str, Path, os.stat_result]]:
    """Yield the relative path, real path and stat result of each included file, in order."""
    with os.scandir(root / below) as entries:
        for entry in sorted(entries, key=lambda one: one.name):
            path = below + entry.name
            if entry.is_dir(follow_symlinks=False):
                path += "/"
                if not rules.skips(path):
                    yield from _walk(root, path, rules)
            elif not rules.skips(path):
                real = Path(entry.path)
                if entry.is_symlink():
                    real = real.resolve()
                    if not real.is_relative_to(root) or not real.is_file():
                        raise InvalidInput(
                            f"{path!r} is a link to {str(real)!r}, which is not a file in this folder; "
                            f"add it to {IGNORE_FILE}, or copy its target"
                        )
                    if rules.excludes_target(real) and not rules.is_forced(path):
                        rules.left_out.append(path)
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
