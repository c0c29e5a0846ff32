"""A job as submitted: the command, the folder that it needs, and its options."""

from __future__ import annotations

import math
import os
import posixpath
import re
import shlex
import shutil
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypedDict

import msgspec

from meshnode.core.config.secrets import ConfiguredSecrets
from meshnode.core.config.vendors import VENDORS
from meshnode.core.text.counts import abbreviated
from meshnode.core.text.redaction import (
    Redaction,
    looks_generated,
    registered_secrets,
    secrets_of,
)
from meshnode.core.text.suggestions import did_you_mean
from meshnode.core.text.text_files import marked_encoding
from meshnode.errors import InvalidInput, TooLarge
from meshnode.evaluation.options import is_run_name
from meshnode.jobs.exported_variables import left_behind, named_variables
from meshnode.jobs.kept_files import KeptFiles
from meshnode.jobs.named_paths import IN_PLACE, NamedPaths, possible_paths, withheld_reason, working_folder
from meshnode.jobs.parts import JobSpec, Restart, recognized_secrets
from meshnode.jobs.score_file import parse_score
from meshnode.jobs.sweeps import grid
from meshnode.jobs.terms import checked_prices
from meshnode.models.limits.run_budget import budget_limit
from meshnode.runs.titles import job_title
from meshnode.shipping.active_environment import find_environment, shell_interpreters
from meshnode.shipping.bundle import check_path
from meshnode.shipping.collect_files import IGNORE_FILE, read_chunks
from meshnode.shipping.dotenv_files import dotenv_above, is_dotenv, is_model_key, is_secret, read_variables
from meshnode.shipping.imports import Imports, Need, find_imports
from meshnode.shipping.project import Project, scan_project
from meshnode.shipping.saved_results import result_filter
from meshnode.shipping.sealing import with_sealed_package_lists
from meshnode.shipping.secret_files import TEMPLATES, SecretDetector

MAX_ARGUMENT_BYTES = 128 << 10  # the command and all variables together

#: A JSON list for `JobRequest.submitters_secrets`.
HIDDEN_HEADER = "Meshnode-Hidden"
MIN_SECRET_LENGTH = 8  # a shorter secret variable may occur in an argument by chance
MAX_NAMED = 8  # variables or files in a warning
ECONOMY_FOR_S = 8 * 3600.0
_SCRIPTS = (".py", ".ipynb")
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_UNDECODED = re.compile(r"[\ud800-\udfff]")  # how Python represents such bytes
_HOST = re.compile(r"[\w.:-]{1,260}(/[!-~]{0,2000})?", re.ASCII)
_PYTHON = re.compile(r"python3?")


class JobOptions(TypedDict, total=False):
    """The options of a job.

    Attributes:
        name: to use instead of the id.
        budget_usd: the job pauses when its model requests have cost this much.
        prices: dollars per million input and output tokens, for models whose price is unknown.
        tags: those that its host must have.
        env: environment variables. A secret that is recognized here, in the command or in `stdin` is encrypted too.
        secrets: environment variables that are encrypted and redacted.
        timeout_s: the longest that one attempt's command may run.
        restart: "never" for a command with side effects.
        reuse: an earlier job whose responses and seed this one starts with.
        notify: a URL to post its outcome to.
        by: who submitted it; by default, USER@HOST.
        stdin: the text that the command reads, for example with `input()`.
        direct: servers, as `HOST[:PORT][/PATH]`, whose requests bypass the gateway, and so the budget and replay.
        keep: files, folders or patterns that a restarted script gets back.
        exact_replay: replay no response to a request that had another random code or job folder.
        economy: claim the vendors' discounts for flex tiers and cached prompts.
        economy_for_s: the running time after which the job stops waiting for flex, 8 hours by default; it implies
            `economy`.
        wait_for_host: queue the job even if no host accepts it now, as when workers start only on demand.
        score: "FILE:FIELD", the number in a JSON file that the job writes, as in "results.json:test.accuracy".
    """

    name: str | None
    budget_usd: float | None
    prices: Mapping[str, tuple[float, float]]
    tags: Mapping[str, str]
    secrets: Mapping[str, str]
    env: Mapping[str, str]
    direct: Sequence[str]
    keep: Sequence[str]
    stdin: str
    timeout_s: float | None
    restart: Restart
    reuse: str | None
    exact_replay: bool
    economy: bool
    economy_for_s: float | None
    wait_for_host: bool
    score: str | None
    notify: str | None
    by: str | None


class JobRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A job without the content of its files. command: run in the project's folder. The rest are `JobOptions`.

    each: for a sweep, its values by name. workdir: a subfolder of the project in which the command runs instead.
    submitters_secrets: those of its submitter's secrets, such as exported ones, that occur in it.
    """

    command: list[str]
    project: Project
    name: str | None = None
    budget_usd: float | None = None
    prices: dict[str, tuple[float, float]] = {}
    tags: dict[str, str] = {}
    secrets: dict[str, str] = {}
    env: dict[str, str] = {}
    direct: list[str] = []
    keep: list[str] = []
    stdin: str = ""
    timeout_s: float | None = None
    restart: Restart = "always"
    reuse: str | None = None
    exact_replay: bool = False
    economy: bool = False
    economy_for_s: float | None = None
    wait_for_host: bool = False
    score: str | None = None
    notify: str | None = None
    by: str | None = None
    each: dict[str, list[str]] = {}
    workdir: str = ""
    submitters_secrets: list[str] = []

    def __repr__(self) -> str:
        return f"JobRequest({self.title!r})"  # without the secrets

    @property
    def script(self) -> str | None:
        """The Python file or notebook that the command starts with, if any, relative to the project."""
        return _from_top(self.workdir, self.command[0]) if self.command[0].endswith(_SCRIPTS) else None

    @property
    def title(self) -> str:
        """The command without its secrets, short enough for a table."""
        return job_title(self.command, [*recognized_secrets(self.command, self.env, self.stdin), *self.known_secrets])

    @property
    def known_secrets(self) -> list[str]:
        """The values that are secrets, whatever they look like."""
        return [*self.submitters_secrets, *(one for one in self.secrets.values() if len(one) >= MIN_SECRET_LENGTH)]

    def spec(self, seed: int) -> JobSpec:
        """Return the stored description, which has each option that `JobSpec` names."""
        derived = {"script": self.script, "seed": seed, "secrets": sorted(self.secrets)}
        economy = {"economy_for_s": self.economy_for_s or (ECONOMY_FOR_S if self.economy else None)}
        return msgspec.convert(msgspec.structs.asdict(self) | derived | economy, JobSpec)

    def members(self) -> list[tuple[grid.Values, JobRequest]]:
        """Return the values and the request of each member of a sweep. Raises InvalidInput or TooLarge."""
        members = []
        for values in grid.combinations(self.each, [*self.command[1:], *self.env.values(), self.stdin]):
            member = msgspec.structs.replace(
                self,
                command=[self.command[0], *(grid.fill(word, values) for word in self.command[1:])],
                env={name: grid.fill(value, values) for name, value in self.env.items()},
                stdin=grid.fill(self.stdin, values),
                keep=[grid.fill(path, values) for path in self.keep],
                score=self.score and grid.fill(self.score, values),
                submitters_secrets=[*self.submitters_secrets, *recognized_secrets([], values, "")],
                each={},
                budget_usd=None,
            )
            KeptFiles(member.keep)
            member.check_arguments()
            members.append((values, member))
        return members

    def check(self) -> None:
        """Raise InvalidInput or TooLarge unless the job can run."""
        if not self.command or not self.command[0]:
            raise InvalidInput("a job needs a command; give a script, or a program and its arguments")
        self.project.check()
        if self.workdir:
            check_path(self.workdir)
            paths = (*(one.path for one in self.project.files), *(f"{one}/" for one in self.project.folders))
            if not any(path.startswith(f"{self.workdir}/") for path in paths):
                raise InvalidInput(f"the working folder {self.workdir} is not sent; see {IGNORE_FILE}")
        if self.script is not None and all(one.path != self.script for one in self.project.files):
            raise InvalidInput(f"{self.script} is not among the job's files; if it is ignored, see {IGNORE_FILE}")
        if self.script is not None and self.script.endswith(".ipynb") and len(self.command) > 1:
            raise InvalidInput("a notebook takes no arguments; pass values with --env NAME=VALUE")
        self.check_options()

    def check_options(self) -> None:
        """Check everything but the files."""
        if self.name is not None and not is_run_name(self.name):
            raise InvalidInput(f"{self.name!r} cannot name a run; use 1 to 64 letters, digits, '.', '_' or '-'")
        if self.budget_usd is not None:
            budget_limit("", self.budget_usd)
        checked_prices(self.prices)
        for name, seconds in (("timeout_s", self.timeout_s), ("economy_for_s", self.economy_for_s)):
            if seconds is not None and not 0 < seconds < math.inf:
                raise InvalidInput(f"{name} must be a number of seconds above 0, got {seconds}")
        if invalid := [one for one in self.direct if "://" in one or not _HOST.fullmatch(one)]:
            raise InvalidInput(
                f"{invalid[0]!r} is not a server for --direct; give HOST[:PORT][/PATH], without a scheme"
            )
        if self.score is not None:
            parse_score(self.score)
        KeptFiles(self.keep)
        self.check_arguments()

    def check_arguments(self) -> None:
        """Check only the command and the variables."""
        variables = self.env | self.secrets
        if invalid := [name for name in variables if not _VARIABLE.fullmatch(name)]:
            raise InvalidInput(f"{invalid[0].partition('=')[0]!r} cannot name a variable; use letters, digits and '_'")
        words = [*self.command, self.stdin, *self.keep, *variables, *variables.values()]
        if any("\0" in word for word in words):
            raise InvalidInput("an argument or a variable contains a NUL character; remove it")
        if any(map(_UNDECODED.search, [*words, *self.tags, *self.tags.values(), self.reuse or "", self.by or ""])):
            raise InvalidInput("an argument or a variable is not valid UTF-8; convert it, or pass it in a file")
        if sum(map(len, words)) > MAX_ARGUMENT_BYTES:
            raise TooLarge(f"a job's arguments and variables may have {MAX_ARGUMENT_BYTES >> 10} KiB; use a file")


@dataclass(frozen=True)
class Package:
    """A checked request, the folder that has its files, and the paths there that are not shipped.

    passed, withheld: the exported variables that the project names, which the job gets or does not get.
    warnings: on anything else that the command has here, and will lack as a job.
    """

    request: JobRequest
    folder: Path
    excluded: list[str]
    passed: Sequence[str] = ()
    withheld: Sequence[str] = ()
    warnings: Sequence[str] = ()

    def dotenv_variables(self) -> dict[str, str]:
        """Return the variables of the project's `.env` files. The file that `load_dotenv()` finds takes precedence."""
        paths = [*(one.path for one in self.request.project.files), *self.excluded]
        files = [self.folder / path for path in paths if is_dotenv(path) and not path.endswith(TEMPLATES)]
        files += filter(None, [dotenv_above(self.folder)])
        searched = (self.folder / (self.request.script or _from_top(self.request.workdir, "script"))).parents
        files.sort(key=lambda file: (file.parent in searched, file.name == ".env", len(file.parts)))
        return {name: value for file in files for name, value in read_variables(file).items() if value}


def package(
    command: Sequence[str],
    folder: Path | None,
    options: Mapping[str, Any],
    known: ConfiguredSecrets | None = None,
    *,
    settings: Collection[str] = (),
    out: Path | None = None,
    python: str | None = sys.executable,
) -> Package:
    """Find the files of a command. Blocks. Raises InvalidInput or TooLarge.

    folder: the one to ship; by default the current one, or the script's own if it lies elsewhere. The job runs in it,
    or in the current folder below it if the command's paths start there.
    known: this host's secrets; no file that holds one is shipped. settings: the names of secrets, such as a
    model's name in an `--env-file`, whose values other files may contain. out: the folder for the job's results.
    python: the submitter's interpreter; None for that of this shell.
    """
    words = list(command)
    if len(words) > 1 and _PYTHON.fullmatch(words[0]) and words[1].endswith(".py"):
        del words[0]
    try:
        request = msgspec.convert({"command": words, "project": {"files": []}, **options}, JobRequest)
    except msgspec.ValidationError as error:
        raise InvalidInput(f"a job's options are invalid: {error}") from None
    root = (folder or Path()).resolve()
    workdir = working_folder(words, root) if words and folder is not None else ""
    if words:
        root, words = _locate(words, root, workdir, is_fixed=folder is not None)
        _check_script_format(root / workdir, words)
    if folder is None and Path(os.path.realpath(os.path.expanduser("~"))).is_relative_to(root):
        raise InvalidInput(
            f"this would send {root} with all of your home folder; "
            f"move the script into a folder of its own, or confirm with --folder {shlex.quote(str(root))}"
        )
    known = known or ConfiguredSecrets()
    known.values.update(value for name, value in request.secrets.items() if name not in settings)
    jobs = [one for _, one in request.members()] if request.each else [request]
    arguments = dict.fromkeys(word for one in jobs for word in possible_paths(one.command, one.env.values()))
    named = NamedPaths(arguments, root, root / workdir, [*filter(None, [out]), *map(Path, request.keep)])
    from_top = [_from_top(workdir, word) if os.path.isfile(root / workdir / word) else word for word in words]
    is_result = result_filter(root, out, [*from_top, *arguments, *named.inside])
    project, excluded = scan_project(
        root, known, may_be_empty=True, secret_names=request.secrets, is_result=is_result, named=named.inside
    )
    keep = [_as_in_job(one, root, workdir) for one in request.keep]
    request = msgspec.structs.replace(request, command=words, project=project, keep=keep, workdir=workdir)
    request.check()
    project = with_sealed_package_lists(project, root, request.script)
    if words[0].startswith("./") and all(one.path != posixpath.normpath(from_top[0]) for one in project.files):
        raise InvalidInput(f"{words[0]} is not among the job's files; if it is ignored, see {IGNORE_FILE}")
    warnings = named.check(project, excluded)
    imports = find_imports(root, from_top, {one.path for one in project.files})
    _check_imports(imports, project, excluded)
    if request.script or words[0].startswith("./") or shutil.which(words[0]):  # otherwise only its host has the program
        interpreters = [python] if python else shell_interpreters(root, is_script=request.script is not None)
        project = msgspec.structs.replace(project, environment=find_environment(interpreters, root, words[0], imports))
    packed = _with_variables(Package(msgspec.structs.replace(request, project=project), root, excluded), known)
    packed = _with_submitters_secrets(packed, jobs, known)
    return replace(packed, warnings=[*warnings, *_left_behind(packed)])


def _with_submitters_secrets(packed: Package, jobs: Sequence[JobRequest], known: ConfiguredSecrets) -> Package:
    """Add this host's secrets that occur in the arguments, variables or input of these jobs."""
    text = "\0".join(word for one in jobs for word in (*one.command, *one.env.values(), one.stdin))
    own = {*registered_secrets(), *secrets_of(os.environ), *secrets_of(packed.dotenv_variables())}
    own.update(filter(looks_generated, known.values))
    found = [one for one in own if Redaction([one]).known_values(text) != text]
    return replace(packed, request=msgspec.structs.replace(packed.request, submitters_secrets=sorted(found)))


def _from_top(workdir: str, path: str) -> str:
    """Return a path that starts at a job's working folder, relative to its project."""
    return posixpath.normpath(posixpath.join(workdir, path)) if workdir else path


def _left_behind(packed: Package) -> Iterator[str]:
    """Yield a warning for the withheld files, the variables and the paths that they name, and the Git repository."""
    request, files = packed.request, packed.request.project.withheld_files
    yield from (f"{path} {withheld_reason(path)}" for path in files[:MAX_NAMED])
    if files[MAX_NAMED:]:
        yield f"also withheld for that reason: {', '.join(files[MAX_NAMED:])}"
    values = packed.dotenv_variables() | {name: request.env[name] for name in packed.passed if name != "PYTHONPATH"}
    start = packed.folder / request.workdir
    for name, value in values.items():
        if name not in (*request.project.withheld, *request.secrets) and value and "\0" not in value:
            try:
                yield from NamedPaths([value], packed.folder, start, ()).check(request.project, packed.excluded, name)
            except InvalidInput as error:  # the command may not use this variable
                yield str(error)
    packages = [*request.command[:3], *(active.imported if (active := request.project.environment) else ())]
    if names := left_behind([*request.env, *request.secrets, *packed.withheld], packages):
        yield (
            f"these variables stay behind, because the project's files do not name them: "
            f"{abbreviated(dict.fromkeys(names), MAX_NAMED)}; pass one with --env or --secret, or {IN_PLACE}"
        )
    is_sent = any(one.path.startswith(".git/") for one in request.project.files)
    if not is_sent and any(os.path.exists(above / ".git") for above in (packed.folder, *packed.folder.parents)):
        yield f"the job gets no Git repository; if it uses Git, {IN_PLACE}"


def _check_imports(imports: Imports, project: Project, excluded: Sequence[str]) -> None:
    """Raise InvalidInput if the command needs a module of the project that is not shipped."""
    folders = tuple(one for one in excluded if one.endswith("/"))
    for path, need in imports.files.items():
        advice = f"to send it anyway, add !{path} to {IGNORE_FILE}"
        if path in project.withheld_files:
            raise InvalidInput(
                f"the job imports {path}, which is withheld because it seems to hold a secret; "
                f"read that from a variable and use --secret, or {advice}"
            )
        is_ignored = path in excluded or path.startswith(folders)
        if is_ignored and need is Need.CERTAIN and not path.endswith("version.py"):  # which a build writes
            ignored = next((one for one in folders if path.startswith(one)), path)
            raise InvalidInput(f"the job imports {path}, which is ignored; add !{ignored} to {IGNORE_FILE}")


def _with_variables(packed: Package, known: ConfiguredSecrets) -> Package:
    """Add the exported settings that the project names, and the names under which it expects a model's key."""
    request, project, detector = packed.request, packed.request.project, SecretDetector(known)
    given, bases = request.env | request.secrets, {name for one in VENDORS.values() for name in one.base_variables}
    named = named_variables(packed.folder, (one.path for one in project.files), request.command)
    passed = {
        name: grid.escape(value, request.each)
        for name, value in named.items()
        if not (name in given or name in bases or is_secret(name, value) or detector.holds_secret(os.fsencode(value)))
    }
    withheld, values = (
        [name for name in named if name not in given | passed],
        {**packed.dotenv_variables(), **os.environ},
    )
    keys = {name for name in (*project.withheld, *withheld) if is_model_key(name, values.get(name, ""), values)}
    project = msgspec.structs.replace(project, key_names=sorted(keys - given.keys()), exported=list(passed))
    request = msgspec.structs.replace(request, env=passed | request.env, project=project)
    request.check_arguments()
    return Package(request, packed.folder, packed.excluded, list(passed), withheld)


def _as_in_job(path: str, root: Path, workdir: str) -> str:
    """Return how a job names a path of this machine. A shell has already expanded any `~`."""
    for folder, name in ((root, "."), (Path(os.path.expanduser("~")), "~")):
        if Path(path).is_relative_to(folder):
            return f"{name}/{Path(path).relative_to(folder)}"
    return path if path.startswith("~/") or not path else _from_top(workdir, path)


def _check_script_format(root: Path, words: list[str]) -> None:
    """Raise InvalidInput for a script that its interpreter cannot read as Windows has saved it."""
    is_shell = words[0] in ("bash", "sh", "zsh") and len(words) > 1
    name = words[1] if is_shell else words[0]
    if not (is_shell or name.startswith("./") or name.endswith(".py")) or not os.path.isfile(root / name):
        return
    head = next(read_chunks(name, root / name), b"")
    marked = marked_encoding(head)
    if marked is not None and not (marked == "utf-8-sig" and name.endswith(".py")):
        raise InvalidInput(f"{name} is UTF-16 or has a byte order mark, so it cannot run; save it as plain UTF-8")
    if (is_shell or (head.startswith(b"#!") and name.startswith("./"))) and head.partition(b"\n")[0].endswith(b"\r"):
        raise InvalidInput(f"{name} has Windows line ends (CRLF), so it cannot run; save it with LF, or use dos2unix")


def _locate(words: list[str], root: Path, workdir: str, *, is_fixed: bool) -> tuple[Path, list[str]]:
    """Return the folder to ship, and the command with its script relative to the working folder."""
    first, is_script = words[0], words[0].endswith((*_SCRIPTS, ".sh"))
    file = next((one for one in (root / first, Path(first)) if one.is_file()), None)
    if not is_script and (file is None or Path(first).is_absolute()):
        if "/" in first and not Path(first).is_absolute():
            raise InvalidInput(f"{first}: no such file in {root}")
        return root, words  # a program of the host or of the environment
    if file is None:
        wanted = root / first
        hint = did_you_mean(wanted.name, (one.name for one in wanted.parent.glob(f"*{wanted.suffix}")), cutoff=0.8)
        raise InvalidInput(f"{first}: no such script in {root}{hint and f'; {hint}'}")
    file = file.parent.resolve() / file.name
    if not file.is_relative_to(root):
        if is_fixed:
            raise InvalidInput(f"{first} is outside {root}, the folder to ship; move it there")
        root = file.parent
    relative = os.path.relpath(file, root / workdir)
    if first.endswith(_SCRIPTS):
        return root, [relative, *words[1:]]
    if file.stat().st_mode & 0o100:
        return root, [f"./{relative}", *words[1:]]
    if is_script:
        return root, ["bash", relative, *words[1:]]
    return root, words  # a data file that happens to have a program's name
