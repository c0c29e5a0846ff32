"""Secrets are collected from settings; tests/e2e/test_secrets.py covers those that need no database server."""

from meshnode.core.config.secrets import secret_values
from meshnode.core.text.redaction import secrets_of


def test_database_passwords_are_known_as_written_and_decoded():
    expected = {"made%40up-01", "made@up-01"}
    assert secret_values({"variables_url": "redis://:made%40up-01@127.0.0.1/0", "name": "some-node-1"}) == expected
    assert set(secrets_of({"MESHNODE_RUNS": "postgresql://user:made%40up-01@127.0.0.1/runs"})) == expected
