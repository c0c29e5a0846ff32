"""The paths on a job's command line: the folder from which they are meant, and whether they arrive. Blocks."""

from __future__ import annotations

import glob
import os
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path

from meshnode.core.text.counts import abbreviated
from meshnode.errors import InvalidInput
from meshnode.shipping.collect_files import IGNORE_FILE, is_ignored_by_default, listed_exclusions
from meshnode.shipping.dotenv_files import is_dotenv
from meshnode.shipping.project import Project

IN_PLACE = "`meshnode exec` runs the command in place"
_OF_SYSTEM = re.compile(r"/+($|(dev|proc|sys|usr|bin|etc)(/|$)|tmp/?$)")


def possible_paths(command: Sequence[str], values: Iterable[str] = ()) -> list[str]:
    """Return the arguments and values, and their parts as in `--data=a,b`, `@args.txt` or `sh -c "cat a"`."""
    words = list(values)
    for before, word in pairwise(command):
        if before == "-c":
            words += re.split(r"""[\s;&|<>()"']+""", word)
        elif before != "-m":
            words.append(word)
    parts = (part for word in words for part in (word, *re.split("[=,@]", word)))
    return [part for part in dict.fromkeys(parts) if 0 < len(part) < 1000 and "\0" not in part]


def working_folder(command: Sequence[str], root: Path) -> str:
    """Return the current folder, relative to `root`, if the command's paths start there and not at `root`. Or ""."""
    current = Path.cwd()
    if current == root or not current.is_relative_to(root) or os.path.isfile(root / command[0]):
        return ""
    words = [word for word in possible_paths(command) if Path(os.path.realpath(word)).is_relative_to(root)]
    words += [] if command[0].startswith("../") else command[:1]
    found = {(os.path.exists(current / word), os.path.exists(root / word)) for word in words}
    return current.relative_to(root).as_posix() if (True, False) in found and (False, True) not in found else ""


class NamedPaths:
    """The existing files and folders that a job's words name. start: its working folder in `root`.

    outputs: places that the job is known to write, which need not arrive.
    """

    def __init__(self, words: Iterable[str], root: Path, start: Path, outputs: Iterable[Path]) -> None:
        self._root, self._start = root, start
        self.inside: dict[str, str] = {}  # by path relative to `root`: the word
        self._outside: dict[str, Path] = {}
        self._absolute: list[str] = []
        self._ambiguous: list[str] = []  # these name one thing here, and another in the job
        written = {os.path.abspath(one) for one in outputs}
        for word in words:
            if os.path.exists(word) and ("/" in word or os.path.isfile(word)):
                if not os.path.lexists(start / word):
                    self._outside[word] = Path(word).resolve()  # it is meant from another folder than the job's
                elif os.path.realpath(start / word) != os.path.realpath(word):
                    self._ambiguous.append(word)
            for path in _matches(word, start):
                if os.path.isabs(word):
                    self._absolute += [] if _OF_SYSTEM.match(word) else [word]
                elif path.is_relative_to(root):
                    for one in (path, Path(os.path.realpath(path))):
                        if one.is_relative_to(root) and not start.is_relative_to(one):
                            self.inside[one.relative_to(root).as_posix()] = word
                elif str(path) not in written and not start.is_relative_to(path) and not is_dotenv(word):
                    self._outside[word] = path

    def check(self, project: Project, excluded: Sequence[str], source: str = "the command") -> list[str]:
        """Raise InvalidInput for a path that does not arrive, and return warnings about those that may not."""
        accepted, warnings = listed_exclusions(self._root), []
        for word, outside in self._outside.items():
            if os.path.normpath(word) not in accepted and _has_files(outside):
                raise InvalidInput(
                    f"{source} names {word}, which the job would not find; {self._remedy(outside)}, "
                    f"or if it is only written, add {word} to {IGNORE_FILE}; {IN_PLACE}"
                )
        for path, word in self.inside.items():
            rule = next((one for one in excluded if f"{path}/".startswith(f"{one.rstrip('/')}/")), None)
            below = [one for one in excluded if one.startswith(f"{path}/") and not is_ignored_by_default(one)]
            if path in project.withheld_files:
                raise InvalidInput(f"{source} names {word}, which {withheld_reason(path)}")
            is_of_tool = rule == f"{path}/" and is_ignored_by_default(rule)  # as in `--exclude .venv`
            if rule is not None and path not in accepted and not is_of_tool and _has_files(self._root / path):
                raise InvalidInput(
                    f"{source} names {word}, which is excluded; to send it, add !{rule} to {IGNORE_FILE}, "
                    f"or if it is only written, add {path}; {IN_PLACE}"
                )
            if missing := [rule] if rule else [one for one in below if one not in project.withheld_files]:
                warnings.append(
                    f"{source} names {word}, but {abbreviated(dict.fromkeys(missing), 3)} "
                    f"{'are' if missing[1:] else 'is'} not sent; "
                    f"if the job reads that, add !{missing[0]} to {IGNORE_FILE}"
                )
        warnings += (
            f"{source} names {word}, but the job gets {self._start / word}; "
            f"if you mean the one here, {self._remedy(Path(word).resolve())}"
            for word in self._ambiguous[:3]
        )
        if others := self._ambiguous[3:]:
            warnings.append(f"the job also gets its own {abbreviated(dict.fromkeys(others), 20)} from {self._start}")
        if self._absolute:
            warnings.append(
                "an absolute path is not sent, so the job's host must have "
                f"{abbreviated(dict.fromkeys(self._absolute), 3)}; "
                f"a relative path within the folder is sent, and {IN_PLACE}"
            )
        return warnings

    def _remedy(self, path: Path) -> str:
        """Return how to give the job a path that is meant from the current folder."""
        if path.is_relative_to(self._root):
            return f"write {os.path.relpath(path, self._start)}, because the job starts in {self._start}"
        return f"send it with --folder {shlex.quote(os.path.commonpath([self._root, path.parent]))}"


def withheld_reason(path: str) -> str:
    """Return why a file is withheld and how to send it, as the end of a sentence."""
    return f"is withheld because it seems to hold a key or another secret; to send it, add !{path} to {IGNORE_FILE}"


def _matches(word: str, start: Path) -> Iterator[Path]:
    """Yield what a word names from the job's working folder, as a path or as a pattern."""
    if os.path.lexists(start / word):
        yield Path(os.path.normpath(start / word))
    elif re.search(r"[*?]", word) and re.search(r"\w", word) and not word.startswith(("/", "../..")):
        yield from (Path(os.path.normpath(start / one)) for one in glob.iglob(word, root_dir=start, recursive=True))


def _has_files(path: Path) -> bool:
    return os.path.isfile(path) or any(names for _, _, names in os.walk(path))
