"""The links, files, settings, modules and make targets in the docs exist."""

from __future__ import annotations

import importlib.util
import json
import re
from itertools import pairwise
from pathlib import Path
from urllib.parse import unquote

import pytest

from meshnode.core.config.models import ModelSettings, limits_of, settings_of
from meshnode.core.config.node import Config
from meshnode.errors import ConfigError
from meshnode.node.controllers.routes import ROUTES as ADVICE_ROUTES
from meshnode.server.app import build
from meshnode.server.routes.dashboard import _FILES
from tests.docs import search_options, settings
from tests.docs.pages import BENCHMARKS, PAGES, ROOT, Piece, blocks, code, links, sections
from tests.meshnode.server.route_list import routes_of
from tests.meshnode.server.standin import StandIn

LANGUAGES = {"sh", "python", "toml", "ini", "json", "nginx", "text"}
SETTING = re.compile(r"MESHNODE_[A-Z][A-Z_]*[A-Z]")


def test_every_link_leads_to_a_file_or_a_heading() -> None:
    lost = []
    for link in (link for page in PAGES for link in links(page)):
        if "://" in link.text:
            continue
        name, _, fragment = link.text.partition("#")
        target = (link.page.parent / unquote(name)).resolve() if name else link.page
        if not target.exists() or (fragment and fragment not in sections(target)):
            lost.append(f"{link} {link.text}")
    assert lost == []


def test_pages_that_the_source_names_exist() -> None:
    """Error messages and docstrings name pages too."""
    sources = (path for package in ("channels", "consensus", "meshnode") for path in (ROOT / package).rglob("*.py"))
    named = {one for path in sources for one in re.findall(r"(?<![\w/])(docs/[\w/-]+\.md)#?([\w-]*)", path.read_text())}
    assert ("docs/errors.md", "") in named
    assert [(name, anchor) for name, anchor in named if anchor not in ("", *sections(ROOT / name))] == []


def test_guides_link_only_to_benchmarks_that_have_figures() -> None:
    """A section has figures if a cell of a table starts with a number. Only overviews link to the whole page."""
    benchmarks = [ROOT / "docs/benchmarks.md", *BENCHMARKS]
    overviews = {"README.md", "CONTRIBUTING.md", "install.md", "benchmarks.md"}
    with_figures = {
        anchor
        for page in benchmarks
        for anchor, body in sections(page).items()
        if any(before.type == "td_open" and cell.content[:1].isdigit() for before, cell in pairwise(body))
    }
    assert "calls" in with_figures
    assert "without-published-figures" not in with_figures
    empty = []
    for link in (link for page in PAGES for link in links(page)):
        name, _, fragment = link.text.partition("#")
        is_allowed = fragment in with_figures if fragment else link.page.name in overviews
        if (link.page.parent / name).resolve() in benchmarks and not is_allowed:
            empty.append(f"{link} {link.text}")
    assert empty == []


def test_every_page_can_be_reached_from_the_readme() -> None:
    reached, new = set(), {ROOT / "README.md"}
    while new:
        reached |= new
        found = ((link.page.parent / link.text.partition("#")[0]).resolve() for page in new for link in links(page))
        new = {page for page in found if page in PAGES} - reached
    assert set(PAGES) - reached == set()


def test_every_block_names_its_language() -> None:
    assert [f"{one} {one.language!r}" for page in PAGES for one in blocks(page) if one.language not in LANGUAGES] == []


def test_json_examples_can_be_read() -> None:
    for one in (one for page in PAGES for one in blocks(page) if one.language == "json"):
        json.loads(one.text)


def test_settings_examples_load(tmp_path: Path) -> None:
    """Each TOML block, and each settings file that the docs point to, is valid as a node's configuration file."""
    examples = {str(one): one.text for page in PAGES for one in blocks(page) if one.language == "toml"}
    examples |= {name: (ROOT / name).read_text() for name in ("docker/meshnode.toml", "examples/tickets/models.toml")}
    file, rejected = tmp_path / "meshnode.toml", []
    for where, text in examples.items():
        file.write_text(text)
        try:
            config = Config.load(file)
            settings_of(config)
            limits_of(config)
        except ConfigError as error:
            rejected.append(f"{where} {error}")
    assert rejected == []


@pytest.mark.parametrize("generator", [settings, search_options])
def test_generated_references_are_up_to_date(generator) -> None:
    assert generator.PAGE.read_text() == generator.written(), f"bring it up to date: python -m {generator.__name__}"
    assert [name for name, field in Config.model_fields.items() if not field.description] == []


def test_each_setting_of_a_model_has_its_row() -> None:
    (page,) = (page for page in PAGES if page.name == "models.md")
    rows = page.read_text().partition("| in `[models.NAME]` |")[2].partition("\n\n")[0].splitlines()[2:]
    named = [name for row in rows for name in re.findall(r"`(\w+)`", row.split("|")[1])]
    assert sorted(named) == sorted(ModelSettings.__struct_fields__)


async def test_documented_routes_match_the_served_routes() -> None:
    (page,) = (page for page in PAGES if page.name == "http.md")
    named = re.findall(r"^\| `(GET|POST) (\S+)`", page.read_text(), re.MULTILINE)
    served = [
        (method, re.sub(r":\w+}", "}", route.path))
        for route in routes_of(build(StandIn(), token="any", extra_routes=ADVICE_ROUTES))
        for method in (route.methods or {"GET"}) - {"HEAD"}
        if route.path not in _FILES
    ]
    assert sorted(named) == sorted(served)


def test_documented_environment_variables_are_used() -> None:
    sources = [path for folder in ("meshnode", "docker", "examples") for path in (ROOT / folder).rglob("*")]
    texts = [
        path.read_text()
        for path in sources
        if path.suffix in {".py", ".yaml", ".toml", ".service", ""} and path.is_file()
    ]
    known = {f"MESHNODE_{name.upper()}" for name in Config.model_fields} | set(SETTING.findall("\n".join(texts)))
    known |= {f"{name}_FILE" for name in known}
    unknown = [f"{page.name}: {name}" for page in PAGES for name in set(SETTING.findall(page.read_text())) - known]
    assert unknown == []


def _lines() -> list[Piece]:
    """Shell lines, in blocks and within text."""
    found = [one for page in PAGES for one in code(page)]
    return found + [one for page in PAGES for one in blocks(page) if one.language == "sh"]


@pytest.mark.parametrize("pattern", [r"\bpython3? -m ([\w.]+)", r"\bpytest -p ([\w.]+)"])
def test_modules_that_are_run_exist(pattern: str) -> None:
    named = {(str(line), name) for line in _lines() for name in re.findall(pattern, line.text)}
    assert named
    assert [each for each in sorted(named) if importlib.util.find_spec(each[1]) is None] == []


def test_targets_of_make_exist() -> None:
    targets = set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    named = {(str(line), name) for line in _lines() for name in re.findall(r"\bmake ([a-z][\w-]*)", line.text)}
    assert named
    assert [each for each in sorted(named) if each[1] not in targets] == []
