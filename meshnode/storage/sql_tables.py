"""Adds tables to a run store that several database roles may share."""

from __future__ import annotations

import sqlalchemy as sa
from sqlalchemy.engine import Connection

# The statements that give each role the privileges on a table, and on its sequence, that it has on the runs.
_GRANTS = sa.text("""
    SELECT format('GRANT %s TO %s', what, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
    FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner))), LATERAL (
        SELECT format('%s ON %I', privilege_type, CAST(:name AS text))
        UNION SELECT format('USAGE ON SEQUENCE %s', to_regclass(:sequence))
        WHERE privilege_type = 'INSERT' AND to_regclass(:sequence) IS NOT NULL
    ) AS granted (what)
    WHERE oid = to_regclass('meshnode_runs') AND pg_get_userbyid(grantee) <> current_user
""")


def create_missing(connection: Connection, *tables: sa.Table) -> None:
    """Create the tables that do not exist, for every role that can use the store.

    `CREATE TABLE IF NOT EXISTS` would need the privilege to create a table even if it exists.
    """
    for table in tables:
        if not sa.inspect(connection).has_table(table.name):
            table.create(connection)
            if connection.dialect.name == "postgresql":
                names = {"name": table.name, "sequence": f"{table.name}_id_seq"}
                for grant in connection.scalars(_GRANTS, names).all():
                    connection.exec_driver_sql(grant.replace("%", "%%"))
