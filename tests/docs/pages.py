"""Extracts code blocks, inline code, links and headings from the docs, with line numbers."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.token import Token

ROOT = Path(__file__).parents[2]
BENCHMARKS = sorted((ROOT / "benchmarks").rglob("README.md"))
PAGES = (
    *(ROOT / name for name in ("README.md", "CONTRIBUTING.md", "docker/README.md")),
    *sorted((ROOT / "docs").glob("*.md")),
    *sorted((ROOT / "docs/guides").glob("*.md")),
    *BENCHMARKS,
)


@dataclass(frozen=True)
class Piece:
    """Some text of a page. `line` counts from 1; `language` is that of a block, "" where it names none."""

    page: Path
    line: int
    text: str
    language: str = ""

    def __str__(self) -> str:
        return f"{self.page.relative_to(ROOT)}:{self.line}"


@cache
def tokens(page: Path) -> tuple[Token, ...]:
    return tuple(MarkdownIt("commonmark").enable("table").parse(page.read_text()))


def blocks(page: Path) -> Iterator[Piece]:
    """Yield code blocks, treating indented blocks as shell."""
    for token in tokens(page):
        if token.type in ("fence", "code_block") and token.map is not None:
            is_fence = token.type == "fence"
            language = token.info.strip() if is_fence else "sh"
            yield Piece(page, token.map[0] + 1 + is_fence, token.content, language)


def readme_blocks(heading: str) -> list[str]:
    """Return the fenced code blocks between a heading of the README and the next."""
    section = (ROOT / "README.md").read_text().partition(f"# {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"^```\w+\n(.*?)^```", section, re.DOTALL | re.MULTILINE)


def reference_names() -> list[str]:
    """Return the import paths of all that the API reference documents."""
    pages = sorted(ROOT.glob("docs/api/*.md"))
    return [name for page in pages for name in re.findall(r"^::: (\S+)", page.read_text(), re.MULTILINE)]


def _inline(page: Path) -> Iterator[tuple[int, Token]]:
    for token in tokens(page):
        if token.type == "inline" and token.map is not None:
            for child in token.children or ():
                yield token.map[0] + 1, child


def code(page: Path) -> Iterator[Piece]:
    """Yield inline code spans with the first line of their paragraph or row."""
    return (Piece(page, line, token.content) for line, token in _inline(page) if token.type == "code_inline")


def links(page: Path) -> Iterator[Piece]:
    """Yield link and image targets."""
    for line, token in _inline(page):
        if token.type in ("link_open", "image"):
            yield Piece(page, line, str(token.attrs["href" if token.type == "link_open" else "src"]))


@cache
def sections(page: Path) -> dict[str, tuple[Token, ...]]:
    """Return the tokens below each heading, including its subsections, by GitHub's anchor for it."""
    found: dict[str, tuple[Token, ...]] = {}
    every = tokens(page)
    headings = [(index, token.tag) for index, token in enumerate(every) if token.type == "heading_open"]
    for start, tag in headings:
        text = "".join(child.content for child in every[start + 1].children or ())
        slug = re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-")
        number = 0
        while (anchor := slug if not number else f"{slug}-{number}") in found:
            number += 1
        end = next((index for index, other in headings if index > start and other <= tag), len(every))
        found[anchor] = every[start:end]
    return found
