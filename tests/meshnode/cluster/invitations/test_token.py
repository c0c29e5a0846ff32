"""The token format, and the store of invitations."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnode.cluster.invitations import store
from meshnode.cluster.invitations.store import InvitationStore
from meshnode.cluster.invitations.token import PREFIX, Token, parse_token
from meshnode.errors import ConfigError, InvalidInput, StorageError

TOKEN = Token("0f" * 16, bytes(range(16)), "10.0.0.5:7700")


@pytest.mark.parametrize("address", ["10.0.0.5:7700", "[2001:db8::1]:7700", "büro.example:1"])
def test_a_token_survives_line_wrapping_and_upper_case(address: str) -> None:
    token = Token(TOKEN.issuer, TOKEN.secret, address)
    text = token.encode()
    assert parse_token(f" {text[:40]}\r\n{text[40:].upper()}\n") == token


def test_every_typo_and_truncation_is_detected() -> None:
    text = TOKEN.encode()
    for at in range(len(PREFIX), len(text)):
        typo = "b" if text[at] == "a" else "a"
        for damaged in (text[:at], text[:at] + text[at + 1 :], text[:at] + typo + text[at + 1 :]):
            with pytest.raises(ConfigError, match="mistyped or incomplete"):
                parse_token(damaged)


@given(st.text() | st.text("abcdefghijklmnopqrstuvwxyz234567=").map(PREFIX.__add__) | st.text().map(PREFIX.__add__))
def test_other_text_is_a_config_error(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_token(text)


def test_statuses_survive_a_restart_and_secrets_are_not_stored(tmp_path: Path) -> None:
    now = 1000.0
    before = InvitationStore(tmp_path, lambda: now)
    (used, _), (revoked, _), _, (_, secret) = (before.create("alice", lifetime) for lifetime in (99, 99, 10, 99))
    before.use(used, "bob")
    assert [one.id for one in before.revoke(revoked.id)] == [revoked.id]
    assert before.revoke(used.id) == []
    now += 10
    after = InvitationStore(tmp_path, lambda: now)
    assert [one.status for one in after.all()] == ["used", "revoked", "expired", "open"]
    assert after.find(secret) == after.all()[-1]
    assert secret.hex() not in (tmp_path / store.FILE).read_text()


def test_the_store_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "MAX_OPEN", 2)
    monkeypatch.setattr(store, "MAX_CLOSED", 3)
    invitations = InvitationStore(None)
    for _ in range(10):
        invitations.revoke(None)
        invitations.create("alice", 60)
    invitations.create("alice", 60)
    assert len(invitations.all()) == 5
    with pytest.raises(InvalidInput, match="revoke some"):
        invitations.create("alice", 60)


def test_a_use_that_cannot_be_written_does_not_count(tmp_path: Path) -> None:
    (folder := tmp_path / "data").mkdir()
    invitations = InvitationStore(folder)
    invitation, _ = invitations.create("alice", 60)
    folder.rename(tmp_path / "elsewhere")
    with pytest.raises(StorageError):
        invitations.use(invitation, "bob")
    assert invitations.all() == [invitation]


def test_a_damaged_file_invalidates_the_invitations_but_not_the_node(tmp_path: Path) -> None:
    (tmp_path / store.FILE).write_bytes(b'[{"digest": \xff')
    assert InvitationStore(tmp_path).all() == []
