"""Reading text files in different encodings and line endings."""

from __future__ import annotations

import codecs
from pathlib import Path

import pytest

from meshnode.cluster.security.certificates import load_authority, load_certificate, make_authority
from meshnode.cluster.security.keyfile import KeyFile, load_keys, make_key, save_keys
from meshnode.core.host.node_registry import read_token
from meshnode.core.text.text_files import path_of, read_text
from meshnode.errors import ConfigError, InvalidInput

TEXT = 'name = "büro"\nport = 8800\n'
SAVED = {
    "notepad": codecs.BOM_UTF8 + TEXT.replace("\n", "\r\n").encode(),
    "powershell": codecs.BOM_UTF16_LE + TEXT.replace("\n", "\r\n").encode("utf-16-le"),
    "big endian": codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
    "old mac": TEXT.replace("\n", "\r").encode(),
    "32 bits": codecs.BOM_UTF32_LE + TEXT.encode("utf-32-le"),
    "plain": TEXT.encode(),
}


@pytest.mark.parametrize("data", SAVED.values(), ids=SAVED)
def test_bom_encoding_and_line_endings_are_normalized(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "file").write_bytes(data)
    assert read_text(tmp_path / "file") == TEXT


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (b"port = 1\n" + 'name = "büro"'.encode("cp1252"), "line 2: it is not UTF-8 text"),
        (b"port = 1\r" + 'name = "büro"'.encode("mac-roman"), "line 2: it is not UTF-8 text"),
        (TEXT.encode("utf-16") + b"x", "line 3: it is not UTF-16 text"),
        ("port = 1".encode("utf-16-le"), "line 1: it has a NUL character, so it may not be UTF-8 text"),
        (b"port = 1\n" + "a = 2".encode("utf-16-le"), "line 2: it has a NUL character, so it may not be UTF-8 text"),
    ],
)
def test_another_encoding_is_rejected_with_line_and_remedy(tmp_path: Path, data: bytes, problem: str) -> None:
    file = tmp_path / "old.toml"
    file.write_bytes(data)
    with pytest.raises(ConfigError) as refused:
        read_text(file)
    assert str(refused.value) == f"{file}, {problem}; save it as UTF-8", "the content may be a secret"


def test_a_binary_or_missing_file_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "old.toml"
    file.write_bytes(b"PK\x03\x04\0\0")
    with pytest.raises(InvalidInput, match=r"--state .*old.toml, line 1: it has a NUL character"):
        read_text(file, called="--state", error=InvalidInput)
    with pytest.raises(ConfigError, match="none: No such file"):
        read_text(tmp_path / "none")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_keys_certificates_and_tokens_may_have_been_through_notepad(tmp_path: Path, encoding: str) -> None:
    def save_again(file: Path) -> Path:
        file.write_text(file.read_text().replace("\n", "\r\n"), encoding=encoding, newline="")
        return file

    save_keys(tmp_path / "mesh.key", KeyFile((key := make_key(),)))
    assert load_keys(save_again(tmp_path / "mesh.key")).keys == (key,)
    made = make_authority(tmp_path / "ca.key")
    assert load_authority(save_again(tmp_path / "ca.key")).public_key == made.public_key
    (tmp_path / "certificate").write_text("ab12\n")
    assert load_certificate(save_again(tmp_path / "certificate")) == b"\xab\x12"
    (tmp_path / "token").write_text("a-token\n")
    assert read_token(save_again(tmp_path / "token"), "token file") == "a-token"


def test_a_path_is_read_as_a_shell_would(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    assert path_of("~/mesh") == path_of("$HOME/mesh") == path_of("${HOME}/mesh") == tmp_path / "mesh"
    (tmp_path / "$HOME").write_text("")
    assert path_of("$HOME") == Path("$HOME"), "an existing file name is not expanded"
