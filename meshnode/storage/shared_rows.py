"""Lets a job use the rows of the job that it reuses, without copying them within a store.

    run_id  last  holder        the run's rows up to index `last`, after those of its previous line, are stored under
    B       99    A             `holder`. Only successful rows are shared. Lines never refer to other lines.
    C       99    A
    C       149   B

Deleting a run moves its shared rows to a run that uses them. On a database server, locks on the lines keep that from
happening while another transaction reads or shares those rows. `sql_copies` creates the table.
"""

from __future__ import annotations

from typing import NamedTuple

import sqlalchemy as sa
from sqlalchemy.engine import Connection

from meshnode.storage.runs import MAX_INDEX

TABLE = sa.Table(
    "meshnode_shared_rows",
    sa.MetaData(),
    sa.Column("run_id", sa.String(64), primary_key=True),
    sa.Column("last", sa.BigInteger, primary_key=True),
    sa.Column("holder", sa.String(64), nullable=False),
)


class Span(NamedTuple):
    """A run's rows with an index in (after, last], and the run under which they are stored."""

    holder: str
    after: int
    last: int
    is_shared: bool

    def condition(self, rows: sa.Table) -> sa.ColumnElement[bool]:
        """Return the filter for these rows."""
        within = sa.and_(rows.c.run_id == self.holder, rows.c.index > self.after, rows.c.index <= self.last)
        return sa.and_(within, ~rows.c.failed) if self.is_shared else within


def spans_of(connection: Connection, run_id: str) -> list[Span]:
    """Return the spans of a run in order. The last one has its own rows."""
    spans, after = [], -1
    if sa.inspect(connection).has_table(TABLE.name):
        lines = sa.select(TABLE.c.last, TABLE.c.holder).filter_by(run_id=run_id).order_by(TABLE.c.last)
        for last, holder in connection.execute(lines.with_for_update(read=True)):
            spans.append(Span(holder, after, last, is_shared=True))
            after = last
    return [*spans, Span(run_id, after, MAX_INDEX, is_shared=False)]


def share(connection: Connection, rows: sa.Table, run_id: str, source: str, limit: int) -> int:
    """Give a run that has no rows the successful ones of `source` up to an index, and return the last index or -1."""
    connection.execute(TABLE.delete().filter_by(run_id=run_id))  # a repeated request
    last = -1
    for span in spans_of(connection, source):
        wanted = span._replace(last=min(span.last, limit), is_shared=True).condition(rows)
        found = connection.execute(
            sa.select(rows.c.index).where(wanted).order_by(rows.c.index.desc()).limit(1)
        ).scalar()
        if found is not None:
            last = found
            connection.execute(TABLE.insert(), {"run_id": run_id, "last": last, "holder": span.holder})
    return last


def hand_over(connection: Connection, rows: sa.Table, run_id: str) -> str | None:
    """Prepare the deletion of a run. Return the run that uses the most of its rows, which becomes their holder."""
    if not sa.inspect(connection).has_table(TABLE.name):
        return None
    connection.execute(TABLE.delete().filter_by(run_id=run_id))
    users = sa.select(TABLE.c.run_id).filter_by(holder=run_id).order_by(TABLE.c.last.desc(), TABLE.c.run_id)
    heir: str | None = connection.scalars(users.with_for_update()).first()
    if heir is None:
        return None
    # Only these spans move, because the heir may already hold earlier ones, from another deleted run.
    for span in spans_of(connection, heir):
        if span.holder == run_id:
            unread_copies = span._replace(holder=heir, is_shared=False)  # as a restore writes them
            connection.execute(rows.delete().where(unread_copies.condition(rows)))
            connection.execute(rows.update().where(span.condition(rows)).values(run_id=heir))
    connection.execute(TABLE.update().filter_by(holder=run_id).values(holder=heir))
    return heir
