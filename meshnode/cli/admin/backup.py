"""The `backup` and `restore` commands."""

from __future__ import annotations

import shlex
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from meshnode.cli.common.options import json_option, runs_option
from meshnode.cli.common.output import print_json, print_status
from meshnode.cli.connection.flags import mesh_options
from meshnode.cli.connection.http_client import get, get_stream
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.core.host.atomic_files import AtomicFile
from meshnode.core.host.join_settings import resolve_node_path
from meshnode.core.host.saved_mesh import load_saved_mesh
from meshnode.core.text.counts import counted
from meshnode.errors import ConfigError, InvalidInput, MeshError, StorageError
from meshnode.recovery import Reason

if TYPE_CHECKING:
    from meshnode.backup.restore import Contents

PATH = click.Path(path_type=Path, dir_okay=False)


@click.command()
@click.argument("file", type=PATH)
@mesh_options
@json_option
def backup(file: Path, node: MeshConnection, as_json: bool) -> None:
    """Back up a running mesh to FILE.

    The backup has the variables, API keys, limits, spend, promotions, runs and jobs of all live nodes, but no key
    files. It needs the node's token. FILE is readable by its owner only, and is replaced only by a complete backup.
    """
    from meshnode.backup.records import DamagedBackup, End, read_records

    size = 0
    try:
        with AtomicFile(file) as pending:
            with get_stream(node, "/backup") as response:

                def copy(count: int) -> bytes:
                    nonlocal size
                    data = response.read(count)
                    try:
                        size += pending.file.write(data)
                    except OSError as error:  # not an error of the connection
                        raise _unwritable(file, error) from None
                    return data

                end = next(record for record in read_records(copy) if isinstance(record, End))
            if end.damaged and file.is_file():  # it may have the last intact copies
                raise _damaged(end.damaged, f"{file} was not replaced, so back up to a new file")
            if end.unreachable and file.is_file():
                raise MeshError(
                    f"{file} was not replaced, because no copy of {counted(len(end.unreachable), 'run')}, such as "
                    f"{end.unreachable[0]}, could be read; start their hosts, or back up to a new file"
                )
            pending.commit()
    except DamagedBackup as error:
        raise MeshError(f"no backup was written, because {error}; see the node's log, and retry") from None
    except MeshError:
        raise
    except OSError as error:
        raise _unwritable(file, error) from None
    for warning in end.warnings:
        print_status(f"warning: {warning}")
    key_file = _key_file(node)
    if as_json:
        print_json({"file": str(file), "bytes": size, "runs": end.runs, "warnings": end.warnings, "key_file": key_file})
    else:
        print_status(f"{file} holds the shared state and spend (runs: {end.runs}, {size:,} bytes)")
        if key_file is not None:
            print_status(f"a restored mesh also needs its key, which is not in the backup: keep a copy of {key_file}")
    if end.damaged:
        raise _damaged(end.damaged, f"{file} has everything else")


@click.command()
@click.argument("file", type=PATH)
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
    file: Path, data_dir: Path | None, config_file: Path | None, url: str | None, dry_run: bool, as_json: bool
) -> None:
    """Restore a mesh from the backup in FILE.

    Run it on one host, as the node's user, while that node is stopped. The node then starts as the only voter of a new
    epoch, and every node that it reaches follows it. Their runs stay visible, and their earlier state is kept in their
    data directories. A damaged backup is rejected before anything changes.
    """
    from meshnode.backup.records import DamagedBackup
    from meshnode.backup.restore import restore_backup, verify_backup
    from meshnode.cli.node.options import load

    saved = load_saved_mesh()
    saved_dir = None if saved is None else saved.data_dir
    own_dir = None if dry_run or data_dir else load(config_file).data_dir
    if not dry_run and not (data_dir or own_dir or saved_dir):
        raise ConfigError("a restore needs a data directory; name the node's, or a new one, with --data-dir")
    try:
        with file.open("rb") as opened:
            if not opened.seekable():
                raise InvalidInput(f"{file} must be a regular file, because it is read twice")
            contents = verify_backup(opened)
            report = _describe(contents)
            is_saved = saved is not None and saved.mesh_id == contents.header.mesh_id and config_file is None
            data_dir = data_dir or (saved_dir if is_saved else own_dir or saved_dir)
            done = None if dry_run or data_dir is None else restore_backup(opened, contents, data_dir, url)
    except DamagedBackup as error:
        raise InvalidInput(f"{file} is not a usable backup, so nothing was changed: {error}") from None
    except MeshError:
        raise
    except OSError as error:
        raise InvalidInput(f"cannot read {file}: {error.strerror}") from None
    for warning in report["warnings"]:
        print_status(f"warning: {warning}")
    if as_json:
        aside = None if done is None or done.aside is None else str(done.aside)
        print_json(report | ({} if done is None else {"node_id": done.node_id, "epoch": done.epoch, "aside": aside}))
        return
    counts = ", ".join(f"{name}: {report[name]}" for name in ("variables", "keys", "limits", "runs"))
    if done is None:
        print_status(f"{file} is intact: mesh {report['mesh_id']} ({counts}); nothing was changed")
        return
    print_status(f"{data_dir} holds a new epoch of mesh {report['mesh_id']} ({counts})")
    if done.aside is not None:
        print_status(f"its earlier state is kept in {done.aside}")
    if saved_dir is not None and data_dir is not None and data_dir.resolve() == saved_dir.resolve():
        print_status("start the node with `meshnode up`; the other nodes follow by themselves")
    else:
        flags = f"--data-dir {shlex.quote(str(data_dir))} --mesh-key KEYFILE"
        print_status(
            f"start the node with {flags}, as flags of `meshnode up` or `start`; the other nodes follow by themselves"
        )


def _key_file(connection: MeshConnection) -> str | None:
    """Return the path of the mesh key on the machine of the node that made the backup, if the mesh has a key."""
    with suppress(MeshError):  # the backup is complete without it
        node = connection.any_node()
        return resolve_node_path(get(node, "/config")["values"]["key_file"], node)
    return None


def _describe(contents: Contents) -> dict[str, Any]:
    from consensus.machines.runs import ACTIVE

    machine, header = contents.machine, contents.header
    taken = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(header.created))
    warnings = [
        f"revocations and spending after {taken} are not in the backup: keys revoked since then work again, and "
        "budgets allow that money again; repeat the revocations, and check `meshnode spend`",
        *contents.warnings,
    ]
    if active := sum(record.status in ACTIVE for record in machine.runs):
        warnings.append(f"runs and jobs that were in progress will continue from the backup: {active}")
        warnings.append("start the other hosts before this one, so that jobs can replay the responses recorded since")
    return {
        "mesh_id": header.mesh_id,
        "created": header.created,
        "release": header.release,
        "variables": len(machine.variables),
        "keys": sum(1 for _ in machine.api_keys),
        "limits": len(machine.ledger),
        "runs": len(contents.runs),
        "warnings": warnings,
    }


def _damaged(runs: list[str], outcome: str) -> StorageError:
    which = f"run {runs[0]} is" if len(runs) == 1 else f"{len(runs):,} runs, such as {runs[0]}, are"
    advice = "start the host of another copy, restore an earlier backup, or use `meshnode runs delete`"
    return StorageError(f"{which} damaged; {outcome}; {advice}", reason=Reason.DAMAGED)


def _unwritable(file: Path, error: OSError) -> StorageError:
    return StorageError(f"cannot write {file}: {error.strerror}; choose another place, or free some space")
