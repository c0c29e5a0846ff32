"""The `backup` and `restore` commands."""

from __future__ import annotations

import shlex
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

import click

from meshnode.cli.common.options import json_option, runs_option
from meshnode.cli.common.output import print_json, print_status, reserve_stdout
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.http_client import get, get_stream
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.host.atomic_files import AtomicFile, descriptor_of
from meshnode.core.host.join_settings import resolve_node_path
from meshnode.core.host.saved_mesh import load_saved_mesh, mesh_directory
from meshnode.errors import ConfigError, InvalidInput, MeshError, StorageError
from meshnode.recovery import Reason

if TYPE_CHECKING:
    from meshnode.backup.ended_runs import EndedRuns
    from meshnode.backup.records import End, Record
    from meshnode.backup.restore import Contents, Restored

PATH = click.Path(path_type=Path, dir_okay=False)
MAX_NAMED_RUNS = 5
FILE_OR_DASH = click.Path(dir_okay=False, allow_dash=True)  # a string, because a Path would turn ./- into -


@click.command()
@click.argument("file", type=FILE_OR_DASH)
@mesh_options
@json_option
def backup(file: str, node: MeshConnection, as_json: bool) -> None:
    """Back up a running mesh to FILE, or to standard output if FILE is -.

    The backup has the variables, API keys, limits, spend, promotions, releases, runs and jobs of all live nodes, but no
    key files. It needs the node's token. FILE is readable by its owner only. If anything is missing, as while a node is
    down, the command exits with 1, and writes FILE only if it does not exist yet. An existing FILE must be a
    backup of this mesh, and keeps the runs of the clients and short-lived nodes that are gone.
    """
    from meshnode.backup.carried_runs import with_carried_runs
    from meshnode.backup.records import DamagedBackup, read_records

    path = Path("/dev/stdout" if file == "-" else file)
    is_stdout = descriptor_of(path) == 1
    name = "standard output" if is_stdout else str(path)
    if is_stdout and as_json:
        raise ConfigError("the backup and --json cannot share standard output; omit --json, or name a file")
    try:
        with AtomicFile(path) as pending:
            if pending.file.isatty():
                raise ConfigError(f"{name} is a terminal, and a backup is binary; pipe or redirect it, or name a file")
            if is_stdout:
                reserve_stdout()
            is_replacing = path.is_file() and path.stat().st_size > 0 and not is_stdout
            with get_stream(node, "/backup?incomplete=true") as response:
                records = read_records(response.read)
                if is_replacing:
                    records = with_carried_runs(records, path)
                end, size = _write(records, pending.file, name)
            for warning in (*end.warnings, *end.notes):
                print_status(f"warning: {warning}")
            if end.warnings and is_replacing:  # it may have the last intact copies
                raise _incomplete(end, f"{name} was not replaced, but a new file would get the rest")
            pending.commit()
    except DamagedBackup as error:
        outcome = "the backup on standard output is unusable" if is_stdout else "no backup was written"
        raise MeshError(f"{outcome}, because {error}; see the node's log, and retry") from None
    except MeshError:
        raise
    except OSError as error:
        raise _unwritable(name, error) from None
    key_file = _key_file(node)
    if as_json:
        warnings = [*end.warnings, *end.notes]
        print_json({"file": name, "bytes": size, "runs": end.runs, "warnings": warnings, "key_file": key_file})
    elif not end.warnings:
        print_status(f"{name} holds the shared state and spend (runs: {end.runs}, {size:,} bytes)")
        if key_file is not None:
            print_status(f"a restored mesh also needs its key, which is not in the backup: keep a copy of {key_file}")
    if end.warnings:
        raise _incomplete(end, f"{name} has everything else, so keep your earlier backup too")


@click.command()
@click.argument("file", type=FILE_OR_DASH)
@click.option(
    "--data-dir",
    metavar="DIR",
    type=click.Path(path_type=Path, file_okay=False),
    help="The stopped node's data directory, or a new one [the saved mesh's, or the `data_dir` setting].",
)
@click.option("--config", "config_file", metavar="FILE", type=PATH, help="The node's settings, as for `start`.")
@runs_option
@click.option("--dry-run", is_flag=True, help="Only verify and describe the backup.")
@json_option
def restore(
    file: str, data_dir: Path | None, config_file: Path | None, url: str | None, dry_run: bool, as_json: bool
) -> None:
    """Restore a mesh from the backup in FILE, or on standard input if FILE is -.

    Run it on one host, as the node's user, while that node is stopped. The node then starts as the only voter of a new
    epoch, and every node that it reaches follows it. Their runs stay visible, and their earlier state is kept in their
    data directories. Revocations, spending, results and newer runs stay, as far as this data directory knows of them. A
    damaged backup is rejected before anything changes.
    """
    from meshnode.backup.records import DamagedBackup
    from meshnode.backup.restore import restore_backup, verify_backup
    from meshnode.cli.node.options import load

    saved = load_saved_mesh()
    saved_dir = None if saved is None else saved.data_dir
    own_dir = None if dry_run or data_dir else load(config_file).data_dir
    if not dry_run and not (data_dir or own_dir or saved_dir):
        raise ConfigError(
            "a restore needs a data directory; name the node's, or a new one, with --data-dir "
            f"(`meshnode up` uses {shlex.quote(str(mesh_directory() / 'data'))})"
        )
    name = "standard input" if file == "-" else file
    try:
        with _open_seekable(file, name) as opened:
            contents = verify_backup(opened)
            report = _describe(contents)
            is_saved = saved is not None and saved.mesh_id == contents.header.mesh_id and config_file is None
            data_dir = data_dir or (saved_dir if is_saved else own_dir or saved_dir)
            done = None if dry_run or data_dir is None else restore_backup(opened, contents, data_dir, url)
    except DamagedBackup as error:
        raise InvalidInput(f"{name} is not a usable backup, so nothing was changed: {error}") from None
    except MeshError:
        raise
    except OSError as error:
        raise InvalidInput(f"cannot read {name}: {error.strerror}") from None
    if done is not None:
        report["warnings"] += _restore_warnings(contents, done)
    for warning in report["warnings"]:
        print_status(f"warning: {warning}")
    if as_json:
        if done is not None:
            aside = None if done.aside is None else str(done.aside)
            ended = {run_id: record.status for run_id, record in done.ended.records.items()}
            report |= {"node_id": done.node_id, "epoch": done.epoch, "aside": aside, "ended_runs": ended}
            report |= {"revoked_keys": done.keys.revoked, "expired_keys": done.keys.expired}
        print_json(report)
        return
    counts = ", ".join(f"{key}: {report[key]}" for key in ("variables", "keys", "limits", "runs", "releases"))
    if done is None:
        print_status(f"{name} is intact: mesh {report['mesh_id']} ({counts}); nothing was changed")
        return
    print_status(f"{data_dir} holds a new epoch of mesh {report['mesh_id']} ({counts})")
    if done.keys.revoked:
        print_status(f"these users' keys stay revoked: {', '.join(done.keys.revoked)}")
    if done.ended.records:
        print_status(_describe_ended(done.ended))
    if done.aside is not None:
        print_status(f"its earlier state is kept in {done.aside}")
    if saved_dir is not None and data_dir is not None and data_dir.resolve() == saved_dir.resolve():
        print_status("start the node with `meshnode up`; the other nodes follow by themselves")
    else:
        flags = f"--data-dir {shlex.quote(str(data_dir))} --mesh-key KEYFILE"
        print_status(
            f"start the node with {flags}, as flags of `meshnode up` or `start`; the other nodes follow by themselves"
        )


def _write(records: Iterable[Record], file: BinaryIO, name: str) -> tuple[End, int]:
    """Write a backup, and return its last record and its size."""
    from meshnode.backup.records import SIGNATURE, End, RecordEncoder

    def write(data: bytes) -> int:
        try:
            return file.write(data)
        except OSError as error:  # not an error of the connection
            raise _unwritable(name, error) from None

    encoder = RecordEncoder()
    size = write(SIGNATURE)
    for record in records:
        size += write(encoder.encode(record))
    assert isinstance(record, End), "read_records checks the order"
    return record, size


@contextmanager
def _open_seekable(file: str, name: str) -> Iterator[BinaryIO]:
    """Open a backup, which a restore reads twice. A stream is first copied to a temporary file that has no name."""
    with ExitStack() as stack:
        source = sys.stdin.buffer if file == "-" else stack.enter_context(open(file, "rb"))
        if source.isatty():
            raise ConfigError(f"{name} is a terminal; pipe a backup into the command, or name a file")
        if source.seekable() and source.tell() == 0:
            yield source
            return
        try:
            copy = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(source, copy)
            copy.seek(0)
        except OSError as error:
            raise StorageError(
                f"cannot copy {name} to a temporary file: {error.strerror}; set TMPDIR to a folder with room"
            ) from None
        yield copy


def _key_file(connection: MeshConnection) -> str | None:
    """Return the path of the mesh key on the machine of the node that made the backup, if the mesh has a key."""
    with suppress(MeshError):  # the backup is complete without it
        node = connection.any_node()
        return resolve_node_path(get(node, "/config")["values"]["key_file"], node)
    return None


def _describe(contents: Contents) -> dict[str, Any]:
    machine, header = contents.machine, contents.header
    return {
        "mesh_id": header.mesh_id,
        "created": header.created,
        "release": header.release,
        "variables": len(machine.variables),
        "keys": sum(1 for _ in machine.api_keys),
        "limits": len(machine.ledger),
        "runs": len(contents.runs),
        "releases": sum(1 for _ in machine.releases),
        "warnings": list(contents.warnings),
    }


def _describe_ended(ended: EndedRuns) -> str:
    counts = Counter(record.status for record in ended.records.values())
    statuses = ", ".join(f"{status}: {count}" for status, count in sorted(counts.items()))
    elsewhere = f"; stored on other hosts: {len(ended.elsewhere)}" if ended.elsewhere else ""
    return f"runs and jobs that have ended since the backup keep their results ({statuses}{elsewhere})"


def _restore_warnings(contents: Contents, done: Restored) -> list[str]:
    from consensus.machines.runs import ACTIVE

    warnings = []
    if not done.knows_later_state:
        taken = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(contents.header.created))
        warnings.append(
            f"revocations and spending after {taken} may be undone, because this data directory has no intact record "
            "of them; restore on a surviving server instead, or repeat the revocations and check `meshnode spend`"
        )
    if users := done.keys.expired:
        warnings.append(f"these users' keys are newer than the backup, and have expired: {', '.join(users)}")
    if paused := sorted(done.ended.paused):
        warnings.append(
            "runs and jobs that began or were stopped since the backup, or whose later result is lost, are paused: "
            f"{len(paused)}, such as {', '.join(paused[:MAX_NAMED_RUNS])}"
        )
    if active := [record.run_id for record in contents.machine.runs if record.status in ACTIVE]:
        warnings.append(
            "runs and jobs that were in progress wait for their other hosts; if one is lost, start the rest and use "
            f"`meshnode runs resume`: {len(active)}, such as {', '.join(active[:MAX_NAMED_RUNS])}"
        )
    return warnings


def _incomplete(end: End, outcome: str) -> MeshError:
    if runs := end.damaged:
        which = f"run {runs[0]} is" if len(runs) == 1 else f"{len(runs):,} runs, such as {runs[0]}, are"
        advice = "start the host of another copy, restore an earlier backup, or use `meshnode runs delete`"
        return StorageError(f"{which} damaged; {outcome}; {advice}", reason=Reason.DAMAGED)
    return MeshError(
        f"the backup is incomplete: {outcome}; fix what the warnings name, and retire a node that will not return "
        "with `meshnode raft remove NAME`"
    )


def _unwritable(name: str, error: OSError) -> StorageError:
    if isinstance(error, BrokenPipeError):
        return StorageError(f"the backup is incomplete, because the reader of {name} closed it; check that command")
    return StorageError(f"cannot write {name}: {error.strerror}; choose another place, or free some space")
