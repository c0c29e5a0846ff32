"""Logs written before segment headers had `reached` still open intact and accept writes."""

from __future__ import annotations

import base64
import zlib
from pathlib import Path

import msgspec
import pytest

from consensus.raft import Configuration, HardState, Snapshot
from consensus.raft.effects import LoadChunk, Persist, Restore
from consensus.raft.messages import Entry
from meshnode.state.wal.raft_store import open_raft_store

#: The files of a directory: entry 1 a configuration, 2 to 11 commands, each with its own term and vote; two snapshots.
FILES = (
    "c-m{(kdvRTZvX*?dgX~ZM;Rl0{mOIr86bcWihmZabeYb$BsaA<V__mA1LGuy0}T7J<=*@H<!6J`izBIJ0^$s9%Z@1r4osZF$jEer"
    "Yx3lUi3^h!CQq0!iSYo#5-znXFnt10^)P)3v%~qo`j{9Qjxd!OO=4V_w7Ou|4rKMrNa_Xr)$GCQnZfFfLFzrUrmjU+&w`}BA-Q-Z"
    "SUn39NWIA<riDp8QxZ#%)w3e0->{u&23S2SSiLDoef~MWL}c}BNa`P)o^Tqho{br#-fR-{!la2OGz>uMk;B>u64n+VGbEs44GRZz"
    "A@dk`STmi6in6hT%u;9jWRGk&%w7<dOlWKa+szKP+Z?36X<qny^st6uPZ{B>VD%g<AoUiLSQaM5RIFn_4{MnE$`eUX!0I`{>McR)"
    "_bWAu!qf{w!y2Yu{H1jRSUndj!x82(LxV}I3zMLJRq{Ev99bVLl0J1?uZ>`R+z@?+Nc!wpl!QR~ZrT**B^DHC<d+n~f)p8;=wcBx"
    "(u3(aG66Z<8KD0BaayBr3M||wv!JBg&Fxb+!`#aS4R;2pe>XhpURPX_SdyxcSfXG85oi06`w^xd<}U`QKkKD;uAImP;a}eP<OmV|"
    "F~jB`W0L&C#*FNrC{a&sqWoh95udg&Tagt1002uPCB*"
)


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    files = msgspec.msgpack.decode(zlib.decompress(base64.b85decode(FILES)), type=dict[str, bytes])
    for name, content in files.items():
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content)
    return tmp_path


async def test_old_log_opens_intact_and_accepts_writes(directory: Path) -> None:
    commands = [Entry(index // 2, b"v%d" % index) for index in range(7, 12)]
    for count in range(3):
        store = open_raft_store(directory, "mesh", "a")
        assert store.stored.hard_state == HardState(5, "b")
        assert store.stored.snapshot == Snapshot(6, 3, Configuration(("a", "b", "c")))
        assert store.stored.entries == commands
        assert b"".join(store.restore(Restore(store.stored.snapshot))) == b"state at 6"
        assert await store.load_chunk(LoadChunk("b", store.stored.snapshot, 0, 100)) == (b"state at 6", True)
        commands.append(Entry(5, b"new"))
        await store.persist(Persist(1, first_index=12 + count, entries=[commands[-1]]))
        await store.close()


async def test_interrupted_rotation_of_an_old_log_is_completed(directory: Path) -> None:
    (directory / "log" / "00000003.wal").write_bytes(b"")
    store = open_raft_store(directory, "mesh", "a")
    assert len(store.stored.entries) == 5
    await store.close()
