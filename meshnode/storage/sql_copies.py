"""Fenced writes and paged reads of detached runs in an SQL run store.

The extra tables are created on first use, and leave the schema version alone.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial

import msgspec
import sqlalchemy as sa
from sqlalchemy.engine import Connection

from meshnode.errors import StorageError
from meshnode.recovery import Reason
from meshnode.storage import shared_rows, sql, sql_chunks
from meshnode.storage.chunking import DamagedValue
from meshnode.storage.copies import PRUNED, Delta, Part, Section, StoreInfo
from meshnode.storage.runs import MAX_INDEX, Checkpoint, Finished, one_per_index, page_indexes
from meshnode.storage.sql_engines import is_forbidden
from meshnode.storage.sql_tables import create_missing

_identity = sa.Table("meshnode_store", sa.MetaData(), sa.Column("id", sa.String(32), primary_key=True))
_ADVANCE_FENCE = sa.text("UPDATE meshnode_fences SET fence = :token WHERE run_id = :run AND fence <= :token")
_FENCE = sa.text("SELECT fence FROM meshnode_fences WHERE run_id = :run")
_PARTS = (
    sa.select(sql._parts.c.number, sql._parts.c.data)
    .where(sql._parts.c.run_id == sa.bindparam("run"), sql._parts.c.number > sa.bindparam("after"))
    .order_by(sql._parts.c.number)
    .limit(sa.bindparam("limit"))
    .with_for_update(read=True)  # or a database server could delete their chunks meanwhile
)
_PART_SIZES = _PARTS.with_only_columns(sql._parts.c.number, sa.func.length(sql._parts.c.data))
_LABEL = sa.text("SELECT set_config('application_name', :label, true), set_config('meshnode.chunks', 'on', true)")
_TERMINATE = sa.text(
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = current_user "
    'AND datname = current_database() AND starts_with(application_name, :run) AND application_name < :label COLLATE "C"'
    # A store in another schema can have the same run, for example from a backup.
    " AND pid IN (SELECT pid FROM pg_locks WHERE relation = to_regclass('meshnode_fences'))"
)


class SqlCopies(sql.SqlRuns):
    """A run store that can also hold copies of detached runs."""

    _has_enabled_chunks = False

    def prepare(self, outdated_id: str | None = None) -> StoreInfo:
        """Create the extra tables if needed, and return the store's identity. outdated_id: one to replace."""

        def prepare(connection: Connection) -> StoreInfo:
            is_server = connection.dialect.name == "postgresql"
            if is_server:
                connection.execute(sa.select(sa.func.pg_advisory_xact_lock(sql._LOCK)))
            create_missing(connection, _identity, sql._fences, sql._parts, shared_rows.TABLE)
            if outdated_id is not None:
                connection.execute(_identity.delete().where(_identity.c.id == outdated_id))
            store_id = connection.execute(sa.select(_identity.c.id)).scalar()
            if store_id is None:
                store_id = secrets.token_hex(16)
                connection.execute(_identity.insert(), {"id": store_id})
            return StoreInfo(store_id, is_server)

        return self._run(prepare)

    def enable_chunks(self) -> None:
        """Store large values as shared chunks from now on.

        Does nothing for a database role that may not alter the tables. It stores values whole until their owner does.
        """

        def enable(connection: Connection) -> None:
            if connection.dialect.name == "postgresql":
                connection.execute(sa.select(sa.func.pg_advisory_xact_lock(sql._LOCK)))
            try:
                with connection.begin_nested():
                    sql_chunks.enable(connection)
            except sa.exc.DBAPIError as error:
                if not is_forbidden(error):
                    raise

        self._run(enable)
        self._has_enabled_chunks = True

    def write(self, run_id: str, fence: int, delta: Delta, *, may_chunk: bool = False) -> None:
        """Check the fence and apply the delta in one transaction. Raises StorageError.

        may_chunk: call `enable_chunks` if the delta has a large value.
        """
        if may_chunk and not self._has_enabled_chunks:
            values = [*(one.data for one in delta.parts), *(one.outcome for one in delta.rows)]
            if any(map(sql_chunks.needs_chunks, values)):
                self.enable_chunks()
        fences = sql._fences

        def write(connection: Connection) -> None:
            if connection.dialect.name == "postgresql":
                _preempt_stale_writers(connection, run_id, fence, is_takeover=delta == Delta())
            if delta.creates:
                connection.execute(self._upsert(fences).on_conflict_do_nothing(), {"run_id": run_id, "fence": fence})
            if not connection.execute(_ADVANCE_FENCE, {"run": run_id, "token": fence}).rowcount:
                raise StorageError(f"run {run_id} has a newer owner, or this copy of it was deleted")
            if (run := delta.run) is not None:
                self._replace(connection, sql._runs, [sql._run_row(run)])
            rows = list({row.index: row for row in delta.rows}.values())
            if any(row.is_reused for row in rows):  # a backfill also sends those that this store shares
                first_own = shared_rows.spans_of(connection, run_id)[-1].after + 1
                rows = [row for row in rows if row.index >= first_own]
            sql._put_finished(connection, run_id, _packed(connection, run_id, rows), replaces_all=True)
            self._put_parts(connection, run_id, delta.parts)
            states = [{"run_id": run_id, **msgspec.structs.asdict(one)} for one in delta.checkpoints]
            self._replace(connection, sql._checkpoints, states)
            for point in delta.points:
                connection.execute(sql._points.delete().filter_by(run_id=run_id, name=point.name, step=point.step))
                connection.execute(sql._points.insert(), {"run_id": run_id, **msgspec.structs.asdict(point)})

        try:
            self._run(write)
        except sa.exc.IntegrityError:
            raise StorageError(f"this copy of run {run_id} was deleted") from None

    def share_rows(self, run_id: str, source: str, limit: int) -> int:
        """Give a new run the successful rows of another up to an index; see `shared_rows.share`.

        Raises StorageError unless the store has a copy of `source`.
        """

        def share(connection: Connection) -> int:
            sql._lock_run(connection, source)
            if connection.execute(sa.select(sql._fences.c.fence).filter_by(run_id=source)).scalar() in (None, PRUNED):
                raise StorageError(f"this node has no copy of run {source}")
            return shared_rows.share(connection, sql._finished, run_id, source, limit)

        return self._run(share)

    def read(self, run_id: str, section: Section, after: int, max_parts: int = 1) -> Delta:
        """Return the next page of a run's parts, rows or history.

        Raises StorageError unless the store has a copy of this detached run.
        """

        def read(connection: Connection) -> Delta:
            if connection.execute(_FENCE, {"run": run_id}).scalar() in (None, PRUNED):
                raise StorageError(f"this node has no copy of run {run_id}", reason=Reason.NO_COPY)
            return self.read_page(run_id, section, after, max_parts)

        return self._run(read)

    def read_page(self, run_id: str, section: Section, after: int, max_parts: int = 1) -> Delta:
        """Like `read`, for any run. Raises InvalidInput if there is no such run."""
        if section == "history":
            last = self.load_checkpoint(run_id)
            return Delta(self.load_run(run_id), points=self.load_history(run_id), checkpoints=[last] if last else [])
        if section == "parts":
            return Delta(parts=self._run(partial(self._read_parts, run_id, after, max_parts)))
        return Delta(rows=self.load_page(run_id, after, MAX_INDEX, None))

    def summarize[T](
        self,
        run_ids: Sequence[str],
        numbers: Sequence[int],
        summary: Callable[[Mapping[int, bytes], Checkpoint | None], T],
        optional: Sequence[int] = (),
    ) -> dict[str, T]:
        """Apply `summary` to some parts and the last checkpoint of each of a few hundred runs that has those parts.

        optional: further parts, which a run may lack.
        """
        parts, checkpoints = sql._parts.c, sql._checkpoints.c

        def summarize(connection: Connection) -> dict[str, T]:
            found: dict[str, dict[int, bytes]] = {}
            query = sa.select(parts.run_id, parts.number, parts.data).with_for_update(read=True)
            for run_id, number, data in connection.execute(
                query.where(parts.run_id.in_(run_ids), parts.number.in_([*numbers, *optional]))
            ):
                found.setdefault(run_id, {})[number] = bytes(data)
            states = sa.select(checkpoints.run_id, checkpoints.step, checkpoints.state).order_by(checkpoints.step)
            rows = connection.execute(states.where(checkpoints.run_id.in_(run_ids)))
            last = {run_id: Checkpoint(step, bytes(state)) for run_id, step, state in rows}
            return {
                run_id: summary(stored | sql_chunks.unpack(connection, run_id, "parts", stored), last.get(run_id))
                for run_id, stored in found.items()
                if stored.keys() >= set(numbers)
            }

        return self._run(summarize)

    def _read_parts(self, run_id: str, after: int, limit: int, connection: Connection) -> list[Part]:
        self._find(connection, run_id)
        wanted = {"run": run_id, "after": after, "limit": limit}
        if limit > 1:
            wanted["limit"] = len(page_indexes(connection.execute(_PART_SIZES, wanted).all()))
        found = {number: bytes(data) for number, data in connection.execute(_PARTS, wanted)}
        page = {at: found[at] for at in page_indexes((at, sql_chunks.size_of(data)) for at, data in found.items())}
        return [Part(*one) for one in (page | sql_chunks.unpack(connection, run_id, "parts", page)).items()]

    def _put_parts(self, connection: Connection, run_id: str, parts: Sequence[Part]) -> None:
        values = {one.number: one.data for one in parts}
        values |= sql_chunks.pack(connection, run_id, "parts", values)
        self._replace(connection, sql._parts, [{"run_id": run_id, "number": at, "data": values[at]} for at in values])

    def add_finished(self, run_id: str, rows: Sequence[Finished]) -> None:
        """Store rows from a backup. A successful one replaces the stored row, which may be damaged."""

        def add(connection: Connection) -> None:
            packed = _packed(connection, run_id, one_per_index(rows))
            sql._put_finished(connection, run_id, [row for row in packed if row.failed], replaces_all=False)
            sql._put_finished(connection, run_id, [row for row in packed if not row.failed], replaces_all=True)

        self._write(run_id, add)

    def has_chunks(self, digests: Sequence[bytes]) -> list[bool]:
        """Return whether the store has each of these chunks."""
        found = self._run(lambda db: sql_chunks.find(db, digests) if sql_chunks.is_enabled(db) else {})
        return [digest in found for digest in digests]

    def load_chunks(self, digests: Collection[bytes]) -> dict[bytes, bytes]:
        """Return those of these chunks that the store has intact."""
        return self._run(lambda connection: sql_chunks.load(connection, digests))

    def repair(self, damage: DamagedValue, intact: bytes) -> None:
        """Replace damaged chunks; see `sql_chunks.repair`. It needs no fence, because no value changes."""
        self._run(lambda connection: sql_chunks.repair(connection, damage, intact))

    def put_copy(self, run_id: str, fence: int, parts: Sequence[Part]) -> None:
        """Store a copy's fence and parts unconditionally, as from a backup."""

        def put(connection: Connection) -> None:
            self._replace(connection, sql._fences, [{"run_id": run_id, "fence": fence}])
            self._put_parts(connection, run_id, parts)

        self._run(put)

    def fences(self, run_id: str | None = None) -> dict[str, int]:
        """Return the fencing token of one copy or of all, by run id."""
        query = sa.select(sql._fences) if run_id is None else sa.select(sql._fences).filter_by(run_id=run_id)
        return self._run(lambda connection: {row[0]: row[1] for row in connection.execute(query).all()})

    def has_pruned(self) -> bool:
        """Return whether any copy has the fence `PRUNED`."""
        query = sa.select(sql._fences).filter_by(fence=PRUNED).limit(1)
        return self._run(lambda connection: connection.execute(query).first() is not None)

    def discard(self, run_id: str, fence: int) -> None:
        """Delete this copy completely, unless it was written with a higher fencing token."""

        def discard(connection: Connection) -> None:
            stale = sql._fences.delete().where(sql._fences.c.run_id == run_id, sql._fences.c.fence <= fence)
            if connection.execute(stale).rowcount:
                sql._delete(connection, run_id)

        self._run(discard)

    def erase_part(self, run_id: str, number: int) -> None:
        """Delete one part of this copy, whoever owns the run. SQLite also overwrites its pages."""

        def erase(connection: Connection) -> None:
            if connection.scalar(_PART_SIZES, {"run": run_id, "after": number - 1, "limit": 1}) != number:
                return
            if connection.dialect.name == "sqlite":
                connection.exec_driver_sql("PRAGMA secure_delete = ON")
            connection.execute(sql._parts.delete().filter_by(run_id=run_id, number=number))
            sql_chunks.release(connection, run_id, part=number)
            if connection.dialect.name == "sqlite":
                connection.exec_driver_sql("PRAGMA secure_delete = FAST")

        self._run(erase)


def _packed(connection: Connection, run_id: str, rows: Sequence[Finished]) -> list[Finished]:
    lists = sql_chunks.pack(connection, run_id, "rows", {row.index: row.outcome for row in rows})
    return [msgspec.structs.replace(row, outcome=lists[row.index]) if row.index in lists else row for row in rows]


def _preempt_stale_writers(connection: Connection, run_id: str, fence: int, *, is_takeover: bool) -> None:
    """Label this transaction, and at a takeover abort those of the run's earlier owners.

    An owner that froze or was cut off during a write would otherwise hold its row locks until TCP gives up.
    """
    run = f"meshnode {run_id} "
    label = f"{run}{fence:016x}"
    connection.execute(_LABEL, {"label": label})
    if is_takeover:
        connection.execute(_TERMINATE, {"run": run, "label": label})
