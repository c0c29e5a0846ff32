"""Generates the tables in docs/search-options.md from the declared options: python -m tests.docs.search_options"""

from __future__ import annotations

from meshnode.optimization.declaration import Declared, declared_in
from meshnode.optimization.options import OptimizationOptions, SearchOptions, SelectionOptions
from tests.docs.pages import ROOT

PAGE = ROOT / "docs" / "search-options.md"
HEADER = "| Python and HTTP | flag | default | meaning |\n|---|---|---|---|\n"
SECTIONS = {"Every search": SearchOptions, "Optimization": OptimizationOptions, "Demo selection": SelectionOptions}


def written() -> str:
    """Return the page with its sections replaced."""
    text = PAGE.read_text().partition("\n## ")[0]
    for title, options in SECTIONS.items():
        inherited = {} if options is SearchOptions else declared_in(SearchOptions)
        rows = [_row(one) for name, one in declared_in(options).items() if name not in inherited]
        text += f"\n## {title}\n\n{HEADER}{''.join(rows)}"
    return text


def _row(declared: Declared) -> str:
    flag = f"`{declared.flag_name}`" if declared.flag else ""
    if declared.option.default is True:
        flag = flag.replace("--", "--no-")
    return f"| `{declared.name}` | {flag} | {declared.option.default_text} | {declared.option.help} |\n"


if __name__ == "__main__":
    PAGE.write_text(written())
