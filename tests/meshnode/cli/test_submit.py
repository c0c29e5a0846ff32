"""The arguments of `submit` that follow the script."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.jobs import output
from meshnode.cli.jobs.commands import _package, _with_trailing_budget
from meshnode.core.config.secrets import ConfiguredSecrets
from meshnode.jobs.request import package


@pytest.mark.parametrize(
    ("script", "arguments", "given", "expected"),
    [
        ("import dspy", "--budget-usd 20", None, 20),
        ("import dspy", "--rounds 3 --budget-usd=0.5", None, 0.5),
        ("import dspy", "--budget-usd 20", 5, 5),
        ("import dspy", "--budget-usd lots", None, None),
        ("parser.add_argument('--budget-usd')", "--budget-usd 20", None, None),
    ],
)
def test_a_budget_after_the_script_applies_unless_it_is_the_scripts_own(
    tmp_path: Path, script: str, arguments: str, given: float | None, expected: float | None
) -> None:
    (tmp_path / "tune.py").write_text(script)
    command = ["tune.py", *arguments.split()]
    request = _with_trailing_budget(package(command, tmp_path, {"budget_usd": given})).request
    assert (request.budget_usd, request.command) == (expected, command)


def test_secrets_come_from_dotenv_and_env_files_and_are_not_shipped(tmp_path):
    model = "gpt-4o-mini-2024-07-18"
    files = {
        ".env": "NICKNAME=bob\nSIZE=2",
        ".env.local": "NICKNAME=al",
        "keys": f"MODEL={model}",
        "tune.py": f"#{model}",
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    packed = _package(("tune.py",), tmp_path, {"env": {}}, ConfiguredSecrets(), ("NICKNAME",), (tmp_path / "keys",))
    assert packed.request.secrets == {"MODEL": model, "NICKNAME": "bob"}
    shipped = {one.path: one.data for one in packed.request.project.files}
    assert shipped == {".env": b"SIZE=2\n", ".env.local": b"", "tune.py": None}


def test_ctrl_c_says_that_the_job_goes_on(monkeypatch, capsys):
    def interrupt(*_args, **_options):
        raise KeyboardInterrupt

    monkeypatch.setattr(output, "follow_log", interrupt)
    with pytest.raises(KeyboardInterrupt):
        output.wait_for_job({"run": "r1"}, MeshConnection(), Path("my results"), as_json=False, shows_log=True)
    assert capsys.readouterr().err == (
        "job r1 goes on; `meshnode runs wait r1 --out 'my results'` waits again, and "
        "`meshnode runs cancel r1` stops it\n"
    )
