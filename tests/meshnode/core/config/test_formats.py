"""Settings with unusual encodings, syntax from other formats, and stray quotes."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from meshnode import Config, ConfigError
from meshnode.core.config.parsing import normalize_setting

GOOD = 'port = 8800\r\nname = "büro"\r\nseeds = ["host-a:7700"]\r\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_is_read_however_it_was_saved(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "mesh.toml").write_bytes(GOOD.encode(encoding))
    config = Config.load(tmp_path / "mesh.toml")
    assert (config.port, config.name, config.seeds) == (8800, "büro", ("host-a:7700",))


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("PORT = 8800", "there is no setting 'PORT'; did you mean 'port'?"),
        ('mesh-key = "x"', "there is no setting 'mesh-key'; did you mean 'key_file'?"),
        ('data-dir = "x"', "did you mean 'data_dir'?"),
        ('seed = "x:1"', "did you mean 'seeds'?"),
        ("[meshnode]\nport = 8800", "mesh.toml:1: put settings at the top level, without [meshnode]"),
        ("port\u00a0= 8800", "found a no-break space; use a regular space"),
        ("http = True", "TOML booleans are true and false"),
        ("port: 8800", "TOML requires = between name and value"),
        ("name = “büro”", "use straight quotes"),
        ("name = büro", "put strings in quotes"),
        ("call_timeout_s = 2,5", "write a decimal point"),
        ('data_dir = "C:\\Users\\anna"', "in single quotes"),
        (GOOD.encode("cp1252"), "mesh.toml, line 2: it is not UTF-8 text; save it as UTF-8"),
    ],
)
def test_invalid_settings_get_a_hint(tmp_path: Path, text: str | bytes, told: str) -> None:
    (tmp_path / "mesh.toml").write_bytes(text if isinstance(text, bytes) else text.encode())
    with pytest.raises(ConfigError) as refused:
        Config.load(tmp_path / "mesh.toml")
    assert told in str(refused.value)


@pytest.mark.parametrize("tags", ['["gpu=a100", "zone=eu"]', '"gpu=a100, zone=eu"', '{gpu = "a100", zone = "eu"}'])
def test_tags_are_read_as_a_list_a_text_and_a_table(tmp_path: Path, tags: str) -> None:
    (tmp_path / "mesh.toml").write_text(f"tags = {tags}")
    assert Config.load(tmp_path / "mesh.toml").tags == {"gpu": "a100", "zone": "eu"}


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ('[seeds]\na = "host-a:7700"', "seeds: input should be a list: ["),
        ('[[seeds]]\nhost = "host-a:7700"', 'seeds.0: input should be a string: "'),
        ("tags = 3", "tags: input should be a table: {"),
    ],
)
def test_type_errors_use_toml_terms(tmp_path: Path, text: str, told: str) -> None:
    (tmp_path / "mesh.toml").write_text(text)
    with pytest.raises(ConfigError) as refused:
        Config.load(tmp_path / "mesh.toml")
    assert told in str(refused.value)


def test_quotes_and_line_endings_are_stripped_from_variables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHNODE_NAME", '"a b"')
    monkeypatch.setenv("MESHNODE_DATA_DIR", f"{tmp_path}\r")
    monkeypatch.setenv("MESHNODE_TAGS", '{"zone": "eu"}\r')
    (tmp_path / "otlp").write_bytes(b"\xef\xbb\xbfhttp://collector\r\n")
    monkeypatch.setenv("MESHNODE_OTLP_FILE", f" '{tmp_path}/otlp' ")
    config = Config()
    assert (config.name, config.data_dir, config.otlp) == ("a b", tmp_path, "http://collector")
    assert config.tags == {"zone": "eu"}


def test_container_variables_are_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    folder = Path(__file__).parents[4] / "docker"
    texts = [
        path.read_text() for path in (folder / "README.md", folder / "compose.yaml", folder / "up", folder / ".env")
    ]
    named = {name for text in texts for name in re.findall(r"\bMESHNODE_[A-Z_]+[A-Z]\b", text)}
    assert {"MESHNODE_IMAGE", "MESHNODE_KEY"} <= named
    values = {"MESHNODE_PORT": "7700", "MESHNODE_WORKERS": "1", "MESHNODE_SEEDS": "a:7700", "MESHNODE_HTTP_BIND": "::1"}
    values |= {"MESHNODE_HTTP_READ": "token", "MESHNODE_PROVIDERS": "openai"}
    for name in named:
        monkeypatch.setenv(name, values.get(name, "x"))
    assert Config().port == 7700


@pytest.mark.parametrize(
    ("name", "written", "meant"),
    [
        ("data_dir", "~/mesh", "HOME/mesh"),
        ("key_file", Path("$HOME/mesh.key"), "HOME/mesh.key"),
        ("tags", {"gpu": 1, "fast": True, "zone": "eu"}, {"gpu": "1", "fast": "true", "zone": "eu"}),
        ("seeds", [" host-a:7700 "], ("host-a:7700",)),
        ("lm_cache", "1.5GiB", "1.5GiB"),
        ("lm_cache", "64 MB", "64 MB"),
        ("name", " a b ", "a b"),
    ],
)
def test_values_are_normalized(name: str, written: Any, meant: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/anna")
    found = normalize_setting(name, written)
    assert str(found).replace("/home/anna", "HOME") == str(meant)


@pytest.mark.parametrize("size", ["1,5GiB", "64.000.000", "64 MiB or so", "many"])
def test_ambiguous_sizes_are_rejected(size: str) -> None:
    with pytest.raises(ValueError, match="64MiB"):
        normalize_setting("lm_cache", size)


def test_settings_from_every_source_are_normalized(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "mesh.toml").write_text(
        'data_dir = "~/mesh"\nkey_file = "$HOME/mesh.key"\nseeds = [" a:1 "]\n[tags]\ngpu = 1\n'
    )
    config = Config.load(Path("~/mesh.toml"), ready_file=Path("~/ready"))
    assert (config.data_dir, config.key_file, config.ready_file) == (
        tmp_path / "mesh", tmp_path / "mesh.key", tmp_path / "ready",
    )  # fmt: skip
    assert (config.seeds, config.tags) == (("a:1",), {"gpu": "1"})
    assert Config(lm_cache="1.5GiB").lm_cache == 3 * 2**29
    with pytest.raises(ConfigError, match=r"^lm_cache: a size is a number and a unit.* \(got '1,5GiB'\)"):
        Config(lm_cache="1,5GiB")
