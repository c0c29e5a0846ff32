"""Type-checks the Python in the docs and runs some pages on two nodes."""

from __future__ import annotations

import importlib
import inspect
import re
import sys
from pathlib import Path
from typing import Any

import pytest
from mypy import api

import meshnode.errors
from tests.docs.pages import PAGES, ROOT, Piece, blocks, code

#: Names that the docs use without defining; inserted in each page's first lines.
KNOWN = (
    "# mypy: allow-untyped-defs, allow-untyped-calls, allow-untyped-decorators, allow-incomplete-defs, "
    "allow-any-generics, allow-subclassing-any, no-warn-unreachable",
    '# mypy: disable-error-code="no-redef,import-untyped"',
    "import asyncio; from typing import Any; import meshnode; app: meshnode.App; config: meshnode.Config; "
    "node: meshnode.Node; mesh: meshnode.BlockingMesh; dev: list[Any]; train: list[Any]; metric: Any; "
    "question: str",
)
#: Errors about modules that the reader supplies.
OWN = re.compile(r'module named "app"|missing-imports')
RUN = ("variables.md", "channels.md")
#: Values in the audit log that look like attributes of `app`.
AUDIT_ACTIONS = {"app.push", "app.rollback", "app.remove", "app.reload"}


def python(page: Path) -> list[Piece]:
    return [block for block in blocks(page) if block.language == "python"]


def as_function(page: Path, found: list[Piece], head: tuple[str, ...] = ()) -> str:
    """Combine the page's blocks into one function, preserving line numbers."""
    lines = [""] * len(page.read_text().splitlines())
    lines[: len(head)] = head
    for block in found:
        for number, line in enumerate(block.text.splitlines(), block.line):
            lines[number - 1] = f"    {line}" if line else ""
    assert found[0].line - 2 >= len(head), f"{page.name}: its code begins too early for what is added here"
    lines[found[0].line - 2] = "async def page():"
    return "\n".join(lines)


def test_python_in_the_docs_type_checks(tmp_path: Path) -> None:
    for page in PAGES:
        if found := python(page):
            (tmp_path / f"page_{page.stem.lower()}.py").write_text(as_function(page, found, KNOWN))
    files = sorted(map(str, tmp_path.iterdir()))
    report, failed, _ = api.run([*files, "--config-file", str(ROOT / "pyproject.toml"), "--no-error-summary"])
    assert failed == ""
    assert [line.rpartition("/page_")[2] for line in report.splitlines() if not OWN.search(line)] == []


def is_message(page: Path, piece: Piece) -> bool:
    """Whether a piece is in the table of messages, whose names, such as `mesh.task`, look like attributes."""
    return page.name == "protocols.md" and page.read_text().splitlines()[piece.line - 1].startswith("|")


def test_names_within_text_exist_and_the_reference_has_all() -> None:
    """The docs name instances `node`, `mesh` and `app`, as in `node.session()`."""
    classes = {"node": meshnode.Node, "mesh": meshnode.BlockingMesh, "app": meshnode.App}
    known = {
        name: {*dir(made), *re.findall(r"self\.(\w+)", "".join(map(inspect.getsource, made.__mro__[:-1])))}
        for name, made in classes.items()
    }
    named = {
        (page.name, name, attribute)
        for page in PAGES
        for piece in code(page)
        if piece.text not in AUDIT_ACTIONS and not is_message(page, piece)
        for name, attribute in re.findall(
            r"(?<![\w./-])(node|mesh|app)\.(?!(?:py|key|log|json|toml|example)\b)([A-Za-z]\w*)", piece.text
        )
    }
    assert [each for each in sorted(named) if each[2] not in known[each[1]]] == []
    (reference,) = (page for page in PAGES if page.name == "python.md")
    words = {word for piece in code(reference) for word in re.findall(r"\w+", piece.text)}
    public = {one for made in (meshnode.Node, meshnode.BlockingMesh) for one in dir(made) if not one.startswith("_")}
    errors = {each.__name__ for each in vars(meshnode.errors).values() if isinstance(each, type)}
    assert (public | set(meshnode.__all__)) - words - errors == set()


@pytest.mark.parametrize("name", RUN)
async def test_page_examples_print_the_documented_output(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A trailing comment gives a line's expected output."""
    (page,) = (page for page in PAGES if page.name == name)
    apps = [block for block in python(page) if "meshnode.App()" in block.text or block.text.startswith("@app.")]
    module = f"app_of_{page.stem}"
    app = "\n".join(block.text for block in apps) or "import meshnode; app = meshnode.App()"
    (tmp_path / f"{module}.py").write_text(app)
    monkeypatch.syspath_prepend(tmp_path)  # takes away what loading the app adds, too
    lines = page.read_text().splitlines()
    expected, printed = [], []

    def show(*values: Any) -> None:
        _, behind, comment = lines[sys._getframe(1).f_lineno - 1].partition("  # ")
        if behind:
            expected.append(comment)
            printed.append(" ".join(map(str, values)))

    around: dict[str, Any] = {"print": show, "meshnode": meshnode, "app": importlib.import_module(module).app}
    exec(compile(as_function(page, [one for one in python(page) if one not in apps]), name, "exec"), around)
    host = meshnode.Config(port=0, http=False, name="host-a", app=f"{module}:app")
    with meshnode.BlockingMesh(host) as mesh:
        config = meshnode.Config(port=0, http=False, role="client", seeds=[mesh.me.address])
        async with meshnode.Node(config) as node:
            while len(node.variables.describe()) < app.count("app.variable("):  # the host registers them once it leads
                await node.variables.get("any", None, consistency="linearizable")
            around.update(node=node, mesh=mesh)
            await around["page"]()
    assert printed == expected != []
