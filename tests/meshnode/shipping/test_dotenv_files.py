"""A project's `.env` files are shipped with their settings and without their secrets."""

import io
from functools import partial

import pytest
from dotenv import dotenv_values

from meshnode.errors import InvalidInput
from meshnode.shipping.dotenv_files import defined_names, read_env_file
from meshnode.shipping.project import project_chunks, scan_project
from meshnode.shipping.requirements import find_requirements
from tests.meshnode.shipping.wheels import write_files

SETTINGS = """
export MODEL=meta-llama/Llama-3.1-8B-Instruct
OPENAI_BASE_URL = "http://localhost:11434/v1" # was hunter22
MAX_TOKEN=512
LABEL_KEY=answer
LM_API_KEY=not-needed
JUDGE_API_KEY=${OPENAI_API_KEY}
PROMPT="Réponds #1
in two lines"
"""
SECRETS = """
# OLD_KEY=hunter22
OPENAI_API_KEY=ollama
DB_PASSWORD=hunter
DATABASE_URL=postgres://me:hunter22@db/x
SERPER=hunter0123456789abcdef0123
ODBC='Server=db;Pwd=hunter'
ACCOUNT='{
  "client_secret": "hunter"}'
hunter22/unquoted+line==
"""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_settings_are_shipped_and_secrets_are_named(tmp_path, encoding):
    (tmp_path / ".env").write_text(SETTINGS + SECRETS, encoding, newline="\r\n")
    project, _ = scan_project(tmp_path)
    shipped = b"".join(project_chunks(tmp_path, project)).decode()
    assert dotenv_values(stream=io.StringIO(shipped)) == dotenv_values(stream=io.StringIO(SETTINGS))
    assert "hunter" not in shipped + repr(project)
    names = ["OPENAI_API_KEY", "DB_PASSWORD", "DATABASE_URL", "SERPER", "ODBC", "ACCOUNT", "line 19 of .env"]
    assert project.withheld == names


@pytest.mark.parametrize("name", [".env", ".gitignore", ".meshnodeignore", "requirements.txt"])
@pytest.mark.parametrize("line", ["# café\n".encode("cp1252"), "# appended\n".encode("utf-16-le")])
def test_a_project_file_in_another_encoding_is_rejected(tmp_path, name, line):
    read = partial(find_requirements, script=None) if name == "requirements.txt" else scan_project
    (tmp_path / name).write_bytes(b"# first\n" + line)
    with pytest.raises(InvalidInput, match=rf"{name}, line 2: .* UTF-8 text; save it as UTF-8$"):
        read(tmp_path)


def test_which_files_are_shipped(tmp_path):
    names = ("../.env", ".env.local", "lab/.env", "prod.env", ".env.bak", ".env.private", "ignored/.env")
    ignores = {".gitignore": ".env*\nignored/", ".meshnodeignore": ".env.private"}
    (tmp_path / "a").mkdir()
    project, _ = scan_project(write_files(tmp_path / "a", dict.fromkeys(names, "A=1") | ignores))
    assert [one.path for one in project.files] == [".env.local", "lab/.env", "prod.env"]
    assert project.outer_dotenv == b"A=1\n"


def test_dotenv_values_gets_a_withheld_variable_from_the_environment(tmp_path):
    files = {".env": "A=1\nB=\nOPENAI_API_KEY=x", ".env.example": "C=1", "tune.py": "dotenv_values()"}
    project, _ = scan_project(write_files(tmp_path, files))
    (tmp_path / ".env").write_bytes(project.files[0].data)
    assert project.files[0].data == b"A=1\nB=\nOPENAI_API_KEY=${OPENAI_API_KEY}\n"
    assert defined_names(tmp_path.glob(".env*")) == {"A"}


def test_malformed_env_file_is_rejected_without_quoting_it(tmp_path):
    (tmp_path / "keys").write_text("A=1\n\nhunter 22\n")
    with pytest.raises(InvalidInput, match="line 3: write NAME=VALUE") as caught:
        read_env_file(tmp_path / "keys")
    assert "hunter" not in str(caught.value)
