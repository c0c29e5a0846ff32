"""The site covers every page, and the pages that show whole programs are right."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

import meshnode
from tests.docs.pages import PAGES, ROOT, blocks, sections, tokens

DOCS = ROOT / "docs"


def block_of(name: str, language: str) -> str:
    (found,) = (one.text for one in blocks(DOCS / name) if one.language == language)
    return found


def pages_in(entry: Any) -> Iterator[Path]:
    if isinstance(entry, str):
        yield ROOT / entry
    else:
        for one in entry.values() if isinstance(entry, dict) else entry:
            yield from pages_in(one)


def test_the_navigation_lists_every_page_once() -> None:
    navigation = tomllib.loads((DOCS / "site.toml").read_text())["project"]["nav"]
    assert sorted(pages_in(navigation)) == sorted({*PAGES, *DOCS.rglob("*.md"), ROOT / "CHANGELOG.md"})


def test_the_package_and_the_docs_name_one_version() -> None:
    version = meshnode.__version__
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"] == version
    assert re.findall(r"^## (\d\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)[0] == version
    assert f"meshnode-{version}-" in (DOCS / "install.md").read_text()


def test_every_table_column_has_a_header() -> None:
    cells = (
        (page, cell)
        for page in PAGES
        for before, cell in zip(tokens(page), tokens(page)[1:], strict=False)
        if before.type == "th_open"
    )
    assert [f"{page.name}:{cell.map}" for page, cell in cells if not cell.content] == []


def test_no_table_cell_is_a_paragraph() -> None:
    long = []
    for page in PAGES:
        for before, cell in pairwise(tokens(page)):
            if before.type == "td_open" and len("".join(one.content for one in cell.children).split()) > 40:
                long.append(f"{page.name}: {cell.content[:40]}")
    assert long == []


def test_the_tutorial_shows_the_program_that_it_runs() -> None:
    assert (ROOT / "examples/tickets/app.py").read_text().endswith(block_of("guides/optimize.md", "python"))


async def test_the_documented_provider_serves_requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "shout.py").write_text(block_of("providers.md", "python"))
    ((group, points),) = tomllib.loads(block_of("providers.md", "ini"))["project"]["entry-points"].items()
    (installed := tmp_path / "shout-1.dist-info").mkdir()
    (installed / "METADATA").write_text("Name: shout\nVersion: 1\n")
    (installed / "entry_points.txt").write_text(f"[{group}]\nshout = {points['shout']}\n")
    monkeypatch.syspath_prepend(tmp_path)
    config = meshnode.Config(port=0, http=False, **tomllib.loads(block_of("providers.md", "toml")))
    async with meshnode.Node(config) as node:
        response = await node.models.chat("loud", "why not")
        assert (response.text, response.usage.completion) == ("WHY NOT", 2)
        assert [text async for text in node.models.stream("loud", "why")] == ["WHY"]


def test_a_topic_page_has_its_guarantees_early_and_its_special_cases_last() -> None:
    navigation = tomllib.loads((DOCS / "site.toml").read_text())["project"]["nav"]
    topics = [part for part in navigation if part.keys() & {"The mesh", "Scripts", "Programs", "Models", "Operations"}]
    pages = [page for page in pages_in(topics) if page.parent == DOCS and page.name != "troubleshooting.md"]
    headings = {page.name: re.findall(r"^## (.*)", page.read_text(), re.MULTILINE) for page in pages}
    assert "channels.md" in headings
    assert [name for name, found in headings.items() if "Guarantees" not in found[:2]] == []
    assert [name for name, found in headings.items() if "Special cases" in found[:-1]] == []


def test_only_the_upgrade_page_names_earlier_releases() -> None:
    releases = set(re.findall(r"^## (\d\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)[1:])
    versions = {page.name: set(re.findall(r"(?<![\d.])\d\.\d+\.\d+\b(?!\.\d)", page.read_text())) for page in PAGES}
    assert {name: found & releases for name, found in versions.items() if found & releases}.keys() == {"upgrading.md"}


def test_redirects_lead_to_a_page_or_a_heading() -> None:
    redirects = tomllib.loads((DOCS / "site.toml").read_text())["project"]["plugins"]["redirects"]["redirect_maps"]
    targets = [target.partition("#") for target in redirects.values()]
    assert [(name, anchor) for name, _, anchor in targets if anchor not in ("", *sections(ROOT / name))] == []
