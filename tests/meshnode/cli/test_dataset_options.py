"""Dataset validation and column mapping on the command line."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from meshnode.cli.common.dataset_options import precheck_files
from meshnode.cli.common.file_options import FILE, read_object
from meshnode.cli.common.output_files import check_outputs, write_result
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.errors import ConfigError, InvalidInput, MeshError
from tests.meshnode.cli.command import CommandLine
from tests.meshnode.server.standin import StandIn

APP = """
import meshnode
app = meshnode.App()
style = app.variable("style", "choice", "plain", choices=["plain", "rich"])

@app.program("qa")
def qa():
    def run(inputs, session=None):
        if inputs["question"] == "broken":
            raise ValueError("no\\x1b[8m way")
        return {"answer": inputs["question"].upper() if style.get() == "rich" else ""}
    return run
"""


def test_examples_are_counted_and_a_metric_mismatch_warns(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "a.csv").write_text("prompt;gold\na;A\nb;B\n")
    (tmp_path / "b.jsonl").write_text('{"prompt": "c", "gold": "C"}\n')
    found = precheck_files([str(tmp_path / "*.*")], ["question=prompt", "answer=gold"], "exact")
    assert (found.total, found.warning) == (3, None)
    assert [example["answer"] for example in found.examples] == ["A", "B", "C"]
    unfit = precheck_files([str(tmp_path / "a.csv")], ["answer=gold"], "number")
    with unfit.in_use():
        assert capsys.readouterr().err == "", "without a terminal the warning comes last"
    assert "use exact or f1 (unless the app has a metric 'number' of its own)" in capsys.readouterr().err
    assert precheck_files([str(tmp_path / "a.csv")], [], "the app's own").warning is None


@pytest.mark.filterwarnings("default::meshnode.evaluation.datasets.DataWarning")
def test_a_data_warning_is_printed_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "twice.csv").write_text("question,answer\na,A\nquestion,answer\nb,B\n")
    found = precheck_files([str(tmp_path / "twice.csv")], [], "exact")
    assert len(list(found.examples)) == found.total
    assert capsys.readouterr().err.count("twice.csv") == 1


def test_the_result_is_printed_if_its_file_is_unwritable(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = tmp_path / "models" / "new" / "best.json"
    check_outputs({"--out": out})
    write_result(out, "{}\n")
    assert read_object(out, "--state", InvalidInput) == {}
    for taken in (out / "below.json", tmp_path):
        with pytest.raises(ConfigError, match="--out"):
            check_outputs({"--out": taken})
    with pytest.raises(MeshError, match="the result was printed"):
        write_result(tmp_path, '{"best": 1}\n')
    assert capsys.readouterr().out == '{"best": 1}\n'


def test_a_state_is_read_as_notepad_saves_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    for encoding in ("utf-8-sig", "utf-16"):
        (tmp_path / "state.json").write_text('{"instructions": "kürzer"}\r\n', encoding=encoding)
        assert read_object(FILE.convert("~/state.json", None, None), "", ConfigError) == {"instructions": "kürzer"}
    for wrong, expected in (
        ('{"a": NaN}', "NaN is not valid JSON"),
        ('{"a": 1, "a": 2}', "'a' appears twice"),
        ("{", "must hold one"),
    ):
        (tmp_path / "state.json").write_text(wrong)
        with pytest.raises(InvalidInput, match=expected):
            read_object(tmp_path / "state.json", "--state", InvalidInput)
    (tmp_path / "state.json").write_text("[1]")
    with pytest.raises(InvalidInput, match=r"--state .* does not hold a JSON object"):
        read_object(tmp_path / "state.json", "--state", InvalidInput)


async def test_a_client_uses_the_key_of_a_local_member(
    meshnode: CommandLine, node: StandIn, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import asyncio

    seed = str(node.ready["gossip"])
    values = {"key_file": str(tmp_path / "mesh.key"), "bind": "0.0.0.0", "gossip_transport": "udp", "insecure": 0}
    responses = {"/config": {"values": values}, "/members": [{"node_id": node.ready["node_id"], "address": seed}]}
    monkeypatch.setattr("meshnode.core.host.join_settings.get_json", lambda node, path: responses[path])
    joined = await asyncio.to_thread(MeshConnection(seeds=(seed,)).client_config)
    assert (joined.key_file, joined.bind, joined.role) == (tmp_path / "mesh.key", "0.0.0.0", "client")
    own = await asyncio.to_thread(MeshConnection(seeds=(seed,), key_file=tmp_path / "own.key").client_config)
    assert own.key_file == tmp_path / "own.key"
    alone = await asyncio.to_thread(MeshConnection().standalone_config)
    assert (alone.key_file, alone.role) == (None, "node")


async def test_a_spreadsheet_is_evaluated_and_improved(meshnode: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(APP)
    (tmp_path / "data.csv").write_text("Fragen\r\n\r\nprompt;gold\r\na;A\r\nb;B\r\nbroken;C\r\n", encoding="utf-16")
    common = ("data.csv", "--metric", "exact", "--app", "own:app", "--map", "question=prompt,answer=gold")
    runs = ("--runs", f"file://{tmp_path}/runs", "--demos", "0", "--max-trials", "4", "--out", "models/best.json")
    outcome = await meshnode.run("optimize", "qa", *common, "--vary", "style=plain, rich", *runs)
    assert outcome.code == 0, outcome.err
    assert json.loads((tmp_path / "models" / "best.json").read_text()) == {"variables": {"style": "rich"}}
    assert "ValueError: no\\x1b[8m way" in outcome.out, "a trial says why examples failed"
    result: Any = (await meshnode.run("eval", "qa", *common, "--state", "models/best.json", "--json")).json
    assert (result["score"], result["failed"]) == (66.67, 1)


async def test_a_type_mismatch_suggests_a_column_mapping(meshnode: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(
        "import meshnode\napp = meshnode.App()\n\n@app.program('spam')\ndef spam():\n"
        "    return lambda inputs: {'spam': True}\n\n@app.metric('same')\ndef same(example, prediction, trace=None):\n"
        "    return example['spam'] == prediction['spam']\n"
    )
    (tmp_path / "data.csv").write_text("text,spam\na,True\n")
    arguments = ("eval", "spam", "data.csv", "--metric", "same", "--app", "own:app")
    assert "convert the column: --map spam:bool=spam" in (await meshnode.run(*arguments)).err
    fixed = await meshnode.run(*arguments, "--map", "spam:bool=spam")
    assert "score     100.00" in fixed.out


async def test_a_table_without_a_header_is_read_by_position(meshnode: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "dev.csv").write_text("1,a,\n2,b,B\n")
    arguments = ("run", "qa", "dev.csv", "--app", "app:app", "--map", "question=2", "--out", "out.jsonl")
    assert (
        "looks like data (1, a); if the table has no header, pass --no-header" in (await meshnode.run(*arguments)).err
    )
    done = await meshnode.run(*arguments, "--no-header")
    assert done.code == 0, done.err
    rows = [json.loads(line) for line in (tmp_path / "out.jsonl").read_text().splitlines()]
    assert [(row["column1"], row["question"], row["column3"]) for row in rows] == [("1", "a", ""), ("2", "b", "B")]
